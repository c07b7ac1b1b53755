//! Random programs on the state machine, the leases and the watch hub. The expected results come from naive models.
//! `sim` simulates a whole member in one thread.
//!
//! `DECKLOG_MODEL_RUNS` sets the number of runs, and `DECKLOG_MODEL_SEED` the seed of the first one.

mod checks;
mod installing;
mod known_bugs;
mod leases;
pub mod naive;
mod programs;
pub mod sim;
mod state_machine;
mod test_member;
mod transfer;
mod watching;
