//! Tests restoring keys from a snapshot file into a running cluster.

use std::path::Path;

use super::{Sandbox, assert_refused, grant_lease};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};

async fn check_undo_in(binary: &Path) {
    let (sandbox, server) = (Sandbox::new(), Server::start(binary, &[]).await);
    let ctl = |commands| sandbox.ctl(&server.launch.client_url(), commands).replace('\n', " ");
    grant_lease(&server.channel, 7, 600).await;
    ctl(
        "put /a 1; put /gone 1; put /a 2; del /gone; put /b 1; del /b; put /b 2; put /c 1 --lease=7; put other 1",
    );
    ctl("compact 3; snapshot save saved; del /a; put /b 3; lease revoke 7; put /new 1; del other");
    let restore = |flags| {
        format!("restore --from saved --into {} --command-timeout=60 {flags}", server.launch.client_url())
    };
    for (flags, expected) in [
        ("--prefix=/ --dry-run", "/b 3 /new 1 "),
        ("--prefix=/", "/a 2 /b 3 /c 1 /new 1 "),
        // A snapshot file counts as an explicitly chosen restore point, so `--overwrite` may replace a newer key.
        ("--prefix=/ --overwrite", "/a 2 /b 2 /c 1 /new 1 "),
        ("--prefix=/ --overwrite --revision=3", "/a 1 /b 2 /c 1 /gone 1 /new 1 "),
    ] {
        sandbox.run(&restore(flags));
        assert_eq!(ctl("get / --from-key"), expected, "{flags}");
    }
    let lease = ctl("lease timetolive 7 --keys");
    assert!(lease.contains("TTL(600s)") && lease.contains("/c"), "{lease}");
    for (flags, reason) in [
        ("--prefix=/gone", r#"no key with the prefix "/gone" at revision 10"#),
        ("--prefix=/ --revision=2", "only revisions 3 to 10"),
        ("--prefix=/ --revision=11", "only revisions 3 to 10"),
    ] {
        assert_refused(&mut sandbox.command(&restore(flags)), reason);
    }
}

#[tokio::test]
async fn the_newest_versions_are_restored_and_deleted_keys_are_not() {
    check_undo_in(decklog_program()).await;
    if let Some(etcd) = peer_or_skip("the_newest_versions_are_restored_and_deleted_keys_are_not", "etcd") {
        check_undo_in(&etcd).await;
    }
}
