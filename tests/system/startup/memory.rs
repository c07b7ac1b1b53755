//! Tests how the default memory limit is detected.

use std::fs;
use std::process::Command;

use crate::support::binaries::write_executable;
use crate::support::peers::skip_on_this_machine;
use crate::support::server::{Server, decklog_program};

/// LXC mounts a file over `/proc/meminfo`, and keeps the limit in a cgroup that the container cannot see.
#[tokio::test]
async fn the_memory_limit_is_that_of_an_lxc_container() {
    if !Command::new("unshare").args(["--mount", "true"]).output().is_ok_and(|ran| ran.status.success()) {
        return skip_on_this_machine("the memory of an LXC container", "it needs a mount namespace");
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (meminfo, wrapper) = (dir.path().join("meminfo"), dir.path().join("decklog"));
    fs::write(&meminfo, "MemTotal:         262144 kB\nMemFree:          200000 kB\n").expect("written");
    let script = format!(
        "#!/bin/sh\nexec unshare --mount sh -c 'mount --bind {} /proc/meminfo && exec \"$0\" \"$@\"' {} \"$@\"\n",
        meminfo.display(),
        decklog_program().display()
    );
    write_executable(&wrapper, script);
    let server = Server::start(&wrapper, &[]).await;
    assert_eq!(server.metric("decklog_memory_limit_bytes"), f64::from(256 << 20));
}
