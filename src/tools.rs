//! The commands of the program other than the server.

pub mod backup;
pub mod bench;
pub mod console;
pub mod health;
pub mod inspect;
