//! Random programs on the state machine, the leases and the watch hub. The expected results come from naive models.
//! `sim` simulates whole members and clusters in one thread. `decode` gives damaged input to the decoders.
//!
//! `DECKLOG_MODEL_RUNS` sets the number of runs, and `DECKLOG_MODEL_SEED` the seed of the first one.

mod support;

mod checks;
mod decode;
mod installing;
mod known_bugs;
mod leases;
mod naive;
mod programs;
mod sim;
mod state_machine;
mod test_member;
mod transfer;
mod watching;
