//! The library keeps the public paths and signatures of its releases. Each `.in` file uses the items of one release,
//! and `generate.py` has written it. Compiling them is the test, and an error shows the item that has changed.
//!
//! The files of earlier releases have only what the newest one lacks, and what still works. `CHANGELOG.md` lists the rest.
#![expect(
    dead_code,
    deprecated,
    unused_imports,
    clippy::all,
    reason = "generated code that is never called, and that uses deprecated items on purpose"
)]

/// Gives each line a scope of its own.
macro_rules! check {
    ($($item:item)*) => {
        const _: () = { $($item)* };
    };
}

fn any<T>() -> T {
    unreachable!("these programs are only compiled")
}

include!("6f03ccc.in");
include!("f7bf632.in");
include!("db0c534.in");
include!("2b39058.in");
include!("f862fe8.in");
