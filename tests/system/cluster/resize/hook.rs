//! Tests `decklog resize` as the Helm chart's hook. A *record* is the JSON description of the installed or the desired
//! Helm release. tests/deploy/kubeadm.sh runs the hook with the records that the chart generates.

use serde_json::{Value, json};

use super::{expect, launch_named};
use crate::support::server::{Server, decklog_program};

/// Returns the hook's arguments for a change from the `installed` to the `desired` release record. `urls` serve as both
/// the members' endpoints and their probe URLs.
fn hook(size: u32, [installed, desired]: [&Value; 2], urls: &[&str]) -> String {
    let mut args =
        format!("resize {size} --wait=removals --chart-installed={installed} --chart-wanted={desired}");
    for url in urls {
        let (host, port) = url.rsplit_once(':').expect("a port");
        let peer_port = port.parse::<u16>().expect("a number") - 1;
        args += &format!(" --chart-members=m={host}:{peer_port} --endpoints={url}");
    }
    args
}

fn pods(digest: &str) -> Value {
    json!({"settings": {}, "pods": digest})
}

#[tokio::test]
async fn only_changes_to_protected_settings_are_refused() {
    let installed = json!({"settings": {"name": "a", "free": "1"}, "pods": ""});
    let desired = |name| {
        let refusals = json!({"name": "STEPS", "new": ""});
        json!({"settings": {"name": name, "free": "2", "new": "3"}, "pods": "", "refusals": refusals})
    };
    expect(&hook(3, [&installed, &desired("b")], &[]), 1, "name would change from a to b. STEPS").await;
    expect(&hook(3, [&installed, &desired("a")], &[]), 0, "Nothing is installed yet").await;
}

#[tokio::test]
async fn restarts_must_leave_a_quorum_if_there_is_one() {
    let (server, absent) =
        (Server::launch(launch_named(decklog_program(), "m0")).await, launch_named(decklog_program(), "m1"));
    let (up, down) = (server.launch.client_url(), absent.client_url());
    let (up, down) = (up.as_str(), down.as_str());
    for (size, digest, urls, code, text) in [
        (3, "new", &[down, up, up][..], 1, "would cause quorum loss"),
        (3, "new", &[up, down, up, up, up], 1, "would cause quorum loss"),
        (5, "new", &[up, down, up, down, up], 1, "would cause quorum loss"),
        (3, "new", &[up, up, down], 0, "size"),
        (3, "old", &[up, down, up], 0, "size"),
        (3, "", &[up, down, up], 0, "size"),
        (3, "new", &[down, down, down], 0, "The size is unchanged"),
        (1, "old", &[down, down, down], 1, "cannot set the new size"),
    ] {
        let args = hook(size, [&pods("old"), &pods(digest)], urls);
        expect(&format!("{args} --timeout=3s --command-timeout=500ms"), code, text).await;
    }
}

#[tokio::test]
async fn a_login_that_would_not_take_effect_is_refused() {
    let server = Server::launch(launch_named(decklog_program(), "m0")).await;
    let url = server.launch.client_url();
    let record = |login| json!({"settings": {"login": login}, "pods": login});
    let args = hook(1, [&record("optional"), &record("required")], &[&url]);
    expect(&args, 0, "Voters: m0").await;
    expect(&format!("ctl --endpoints={url} role add app"), 0, "created").await;
    expect(&args, 1, "would remain disabled").await;
    let _stopped = server.kill();
    expect(&format!("{args} --timeout=1s --command-timeout=200ms"), 1, "cannot determine").await;
}

#[tokio::test]
async fn a_new_secret_must_hold_the_stored_password() {
    let mut launch = launch_named(decklog_program(), "m0");
    launch.more_flags.push("--bcrypt-cost=4".to_owned());
    let server = Server::launch(launch).await;
    let url = server.launch.client_url();
    for step in ["user add root:right", "auth enable"] {
        expect(&format!("ctl --endpoints={url} {step}"), 0, "").await;
    }
    let record = |secret| json!({"settings": {"login": "required", "rootSecret": secret}, "pods": ""});
    // The release records of chart 0.4.0 do not specify a Secret.
    let (old, new, unknown) = (record("old"), record("new"), pods(""));
    for (size, records, password, code, text) in [
        (1, [&old, &new], "wrong", 1, "rejects root's password from the Secret new"),
        (1, [&unknown, &new], "wrong", 1, "rejects root's password"),
        (3, [&old, &old], "wrong", 1, "rejects root's password"),
        (1, [&old, &old], "wrong", 0, "The size is unchanged"),
        (1, [&unknown, &unknown], "wrong", 0, "The size is unchanged"),
        (1, [&old, &new], "right", 0, "Voters: m0"),
    ] {
        expect(&format!("{} --user=root:{password}", hook(size, records, &[&url])), code, text).await;
    }
}

#[tokio::test]
async fn a_confirmation_does_not_hold_for_a_rollback() {
    let installed = json!({"settings": {"name": "a"}, "pods": "", "revision": 5});
    for (revision, code, text) in
        [(6, 0, "Nothing is installed"), (4, 1, "would change"), (4, 1, "roll back to revision 5")]
    {
        let mut desired = json!({"settings": {"name": "b"}, "pods": "", "refusals": {"name": ""}});
        (desired["confirmed"], desired["revision"]) = (json!(["name"]), json!(revision));
        expect(&hook(3, [&installed, &desired], &[]), code, text).await;
    }
}

#[tokio::test]
async fn the_size_is_restored_and_silent_members_do_not_count_as_down() {
    let server = Server::launch(launch_named(decklog_program(), "m0")).await;
    let absent = launch_named(decklog_program(), "m1");
    let (up, down) = (server.launch.client_url(), absent.client_url());
    let (up, down) = (up.as_str(), down.as_str());
    let records = [&pods("old"), &pods("new")];
    expect(&format!("resize 1 --endpoints={up}"), 0, "size is 1").await;
    expect(&hook(5, records, &[up, down, up, up, down]), 0, "size is 5").await;
    server.signal("STOP");
    let args = hook(3, records, &[down, up, up]);
    expect(&format!("{args} --timeout=1s --command-timeout=200ms"), 1, "cannot reach them").await;
    server.signal("CONT");
}

#[tokio::test]
async fn the_data_source_cannot_change_while_members_may_need_it() {
    let (server, absent) =
        (Server::launch(launch_named(decklog_program(), "m0")).await, launch_named(decklog_program(), "m1"));
    let (up, down) = (server.launch.client_url(), absent.client_url());
    let record =
        |source| json!({"settings": {"source": source}, "pods": "", "refusals": {"source": "STEPS"}});
    expect(&hook(1, [&record("a"), &record("b")], &[&up]), 0, "Voters: m0").await;
    for (installed, code, text) in [("a", 1, "source would change"), ("_none", 0, "The size is unchanged")] {
        let args = hook(1, [&record(installed), &record("b")], &[&down]);
        expect(&format!("{args} --timeout=1s --command-timeout=200ms"), code, text).await;
    }
}

#[tokio::test]
async fn rejected_connections_are_not_mistaken_for_an_outage() {
    let absent = launch_named(decklog_program(), "m0");
    let args = hook(3, [&pods("old"), &pods("new")], &[absent.client_url().as_str(); 3]);
    // A host name with an empty label fails to resolve without a DNS query.
    for (ready, known, code, text) in [
        ("localhost", "localhost", 1, "cannot reach them"),
        ("no..name", "no..name", 1, "cannot reach them"),
        ("no..name", "localhost", 0, "The size is unchanged"),
    ] {
        let args = format!("{args} --chart-ready-host={ready} --chart-known-host={known}");
        expect(&format!("{args} --timeout=1s --command-timeout=200ms"), code, text).await;
    }
}
