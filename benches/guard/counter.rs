//! Marks the code whose instructions valgrind counts, and prints a line for each counted case. The options in
//! `valgrind.rs` refer to `guard_counted` and `guard_case` by name.

use std::hint::black_box;

/// Valgrind counts instructions only within calls of this function.
#[inline(never)]
fn guard_counted(work: &mut dyn FnMut()) {
    work();
    // Prevents a tail call, which would compile `work()` to a jump.
    black_box(());
}

/// When this function returns, valgrind dumps the count and resets it to zero. It is separate from `guard_counted`,
/// because valgrind accepts only one of `--toggle-collect` and `--dump-after` per function name.
#[inline(never)]
fn guard_case(work: &mut dyn FnMut()) {
    guard_counted(work);
    black_box(());
}

/// Selects the cases to count. Uncounted cases still run, because each case depends on the data of earlier ones.
pub enum Counter {
    All,
    Only(String),
}

impl Counter {
    /// Runs `work` twice and counts the second run, with filled caches and grown buffers. The count includes the drop of
    /// the result, because every caller must drop it.
    pub fn count<I, O>(&self, case: &str, operations: usize, inputs: [I; 2], mut work: impl FnMut(I) -> O) {
        let [warm, input] = inputs;
        drop(black_box(work(warm)));
        let mut input = Some(input);
        let mut work = || drop(black_box(input.take().map(&mut work)));
        match self {
            Self::Only(other) if other != case => work(),
            Self::All | Self::Only(_) => {
                guard_case(&mut work);
                println!("{case} {operations}");
            }
        }
    }
}
