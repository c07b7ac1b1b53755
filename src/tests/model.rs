//! Runs random operation sequences against the state machine, the leases and the watch hub, and compares the results
//! with naive reference models. `sim` simulates a whole member in one thread.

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
