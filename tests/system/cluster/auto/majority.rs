//! Tests of quorum loss: the remaining members wait, and the `--continue-alone` recovery code that they log works only
//! once.

use super::split_brain::FENCED;
use super::{FAST, Hosts};

/// Extracts the `--continue-alone=CODE` flag from a waiting member's message.
pub(super) fn flag_in(advice: &str) -> String {
    let (_, rest) = advice.split_once("with --continue-alone=").expect("the advice has the flag");
    format!("--continue-alone={}", rest.split(';').next().expect("the code"))
}

#[tokio::test]
async fn the_survivor_continues_alone_once() {
    let mut hosts = Hosts::bootstrapped(3, &[FAST]).await;
    hosts.check(&[0, 1, 2], &["first"]).await;
    hosts.lose_data(&[0, 2]);
    hosts.start(&[0, 2]);
    let lost = "has lost its data. Bring";
    let flag = flag_in(&hosts.until_waiting(1, lost).await);
    assert_eq!(flag_in(&hosts.until_waiting(0, lost).await), flag);
    assert!(flag.starts_with("--continue-alone=m-1:") && !hosts.has_member(0));

    // A restart without the flag forces no recovery, and does not change the recovery code.
    hosts.start(&[1]);
    assert_eq!(flag_in(&hosts.until_waiting(1, lost).await), flag);
    hosts.add_flag(&flag);
    hosts.start(&[1]);
    hosts.until_ready(&[0, 1, 2]).await;
    hosts.put(0, "second").await;
    let before = hosts.members(0).await;

    hosts.kill(&[0, 1, 2]);
    hosts.start(&[1]);
    hosts.until_logged(1, "--continue-alone has no effect").await;
    hosts.start(&[0, 2]);
    hosts.until_ready(&[0, 1, 2]).await;
    assert_eq!(hosts.members(0).await, before);
    hosts.check(&[0, 1, 2], &["first", "second"]).await;
}

#[tokio::test]
async fn members_dropped_by_a_recovery_rejoin() {
    let mut hosts = Hosts::bootstrapped(3, &[FAST]).await;
    hosts.kill(&[1, 2]);
    let flag = flag_in(&hosts.until_waiting(0, "m-2 does not respond").await);
    hosts.add_flag(&flag);
    hosts.start_until_ready(&[0]).await;
    hosts.put(0, "second").await;
    // m-1 and m-2 together are a majority of the old cluster, but must still join the survivor.
    hosts.start_until_ready(&[1, 2]).await;
    hosts.check(&[0, 1, 2], &["first", "second"]).await;
}

#[tokio::test]
async fn a_code_is_ignored_when_the_majority_is_back() {
    let mut hosts = Hosts::bootstrapped(3, &[FAST]).await;
    let before = hosts.members(0).await;
    hosts.kill(&[1, 2]);
    let flag = flag_in(&hosts.until_waiting(0, "m-2 does not respond").await);
    hosts.kill(&[0]);
    hosts.start_until_ready(&[1, 2]).await;
    hosts.put(1, "second").await;
    hosts.add_flag(&flag);
    hosts.start_until_ready(&[0]).await;
    hosts.until_logged(0, "a majority of the members is available again").await;
    assert_eq!(hosts.members(0).await, before);
    hosts.check(&[0, 1, 2], &["first", "second"]).await;
}

#[tokio::test]
async fn members_that_the_survivor_never_knew_return() {
    let mut hosts = Hosts::new(5, 5, &[FAST]);
    hosts.start_until_ready(&[0, 1, 2, 3, 4]).await;
    hosts.put(0, "first").await;
    hosts.until_names_are_saved(5).await;
    hosts.kill(&[0]);
    for host in [1, 2, 3] {
        hosts.lose_data(&[host]);
        hosts.start_until_ready(&[host]).await;
    }
    hosts.put(1, "lost").await;
    hosts.kill(&[1, 2, 3, 4]);
    hosts.start(&[0]);
    let flag = flag_in(&hosts.until_waiting(0, "m-4 does not respond").await);
    hosts.add_flag(&flag);
    hosts.start_until_ready(&[0]).await;
    hosts.put(0, "second").await;
    // The survivor never knew the new IDs of these members, so it could not remove them. Together they are a majority
    // of the old cluster.
    hosts.start(&[1, 2, 3]);
    // m-1 has acknowledged a write that the survivor lacks, so only an operator may discard its data.
    hosts.until_waiting(1, FENCED).await;
    hosts.lose_data(&[1, 2, 3]);
    hosts.start_until_ready(&[1, 2, 3]).await;
    hosts.check(&[0, 1, 2, 3], &["first", "second"]).await;
}

#[tokio::test]
async fn a_running_member_learns_that_it_was_forgotten() {
    let mut hosts = Hosts::bootstrapped(4, &[FAST]).await;
    hosts.kill(&[0]);
    hosts.start_until_ready(&[3]).await;
    hosts.kill(&[1, 2]);
    // Pause m-3. If it ran, it would contact m-0 and be chosen as the survivor, because it has the newest data.
    hosts.signal(&[3], "STOP");
    hosts.start(&[0]);
    let flag = flag_in(&hosts.until_waiting(0, "m-2 does not respond").await);
    hosts.add_flag(&flag);
    hosts.start_until_ready(&[0]).await;
    hosts.put(0, "second").await;
    hosts.signal(&[3], "CONT");
    // m-3 fences itself, because it received a snapshot that covers entries that the survivor lacks, and any of those
    // entries could be a write.
    hosts.until_waiting(3, FENCED).await;
    hosts.lose_data(&[3]);
    hosts.start_until_ready(&[3]).await;
    hosts.check(&[0, 3], &["first", "second"]).await;
}
