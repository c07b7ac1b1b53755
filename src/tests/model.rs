//! Random programs on the state machine, the leases and the watch hub. The expected results come from naive models.
//! `sim` simulates a whole member in one thread.

mod checks;
mod installing;
mod known_bugs;
mod leases;
pub mod naive;
mod operations;
pub mod sim;
mod state_machine;
mod sweeps;
mod test_member;
mod transfer;
mod watching;
