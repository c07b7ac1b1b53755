//! Simulates power cuts during `decklog import` and `decklog export`. After each cut, either etcd or Decklog starts,
//! never both, and has all data. Repeating the command then finishes the conversion.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use decklog::internal::wire::etcdserverpb::RangeRequest;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::disk_model::{DiskModel, KeptChanges};
use super::trace::{self, Action};
use crate::conversion::{Etcd, as_decklog, convert, names_in, run, tool};
use crate::support::libraries::library_or_skip;
use crate::support::seeds::{cases, seed};
use crate::support::server::{Launch, Server};
use crate::support::until::wait_for;

/// The number of random cuts in each conversion, in addition to those around the atomic exchange of the directories.
const CUTS: u64 = 2;
const KEPT: [KeptChanges; 3] =
    [KeptChanges::None, KeptChanges::All, KeptChanges::Some { chunk_bytes: 512, probability: 0.5 }];

/// `DECKLOG_SCALE=500` cuts at every step.
#[tokio::test]
async fn power_cut_in_conversion_leaves_one_usable_format() {
    const TEST: &str = "power_cut_in_conversion_leaves_one_usable_format";
    let temp_dir = tempfile::tempdir().expect("a temporary folder");
    let (Some(etcd), Some(library)) = (Etcd::or_skip(TEST), library_or_skip(TEST, "trace", temp_dir.path()))
    else {
        return;
    };
    let mut random = StdRng::seed_from_u64(seed());
    // A WAL outside the data directory needs more steps than one inside.
    let server = Server::launch(etcd.launch(&["--wal-dir=log-disk"])).await;
    etcd.ctl(&server.launch, "put key kept");
    let launch = server.kill();
    for words in ["import", "export"] {
        let (root, to) = (launch.folder.path(), temp_dir.path().join(words));
        let mut model = DiskModel::new(root);
        let mut traced = tool(words, &launch);
        traced.env("LD_PRELOAD", &library).env("DECKLOG_TRACE_OF", root).env("DECKLOG_TRACE_TO", &to);
        assert_eq!(run(&mut traced).code, Some(0));
        let actions: Vec<_> = trace::read(&to).into_iter().map(|record| record.action).collect();
        let cuts = choose_cuts(&actions, &mut random);
        for (number, action) in actions.iter().enumerate() {
            model.apply(action);
            for (_, kept) in cuts.iter().filter(|(after, _)| *after == number) {
                println!("{words}: cut after step {number} of {}, keeping {kept:?}", actions.len());
                let cut =
                    Launch { folder: Arc::new(tempfile::tempdir().expect("a folder")), ..launch.clone() };
                fs::remove_dir(cut.folder.path()).expect("the folder is empty");
                model.write_files_after_cut(cut.folder.path(), *kept, &mut random);
                check_after_cut(words, &cut).await;
            }
        }
        model.check_against_files(root);
    }
}

/// Chooses the power cuts: the index of the action that each follows, and the unsynced changes that survive it.
fn choose_cuts(actions: &[Action], random: &mut StdRng) -> Vec<(usize, KeptChanges)> {
    let is_exchange =
        |action: &Action| matches!(action, Action::Exchange { to, .. } if to.ends_with("member"));
    let exchange = actions.iter().position(is_exchange).expect("the folders were exchanged");
    let is_step =
        |number: &usize| !matches!(actions[*number], Action::Write { .. } | Action::SyncBegin { .. });
    let mut cuts: Vec<_> =
        (0..actions.len()).filter(is_step).map(|number| (number, KEPT[number % KEPT.len()])).collect();
    cuts.shuffle(random);
    cuts.truncate(cases(CUTS) as usize);
    // Also cut at the directory exchange and after the next fsync, which makes the exchange durable but nothing else
    // that is unsynced.
    cuts.extend([(exchange, KeptChanges::None), (exchange + 2, KeptChanges::None)]);
    cuts
}

async fn check_after_cut(words: &str, etcd: &Launch) {
    let decklog = as_decklog(etcd, &[]);
    let serving = [serves(etcd).await, serves(&decklog).await];
    assert!(serving[0] != serving[1], "etcd and Decklog serve: {serving:?}\n{}", etcd.log());
    convert(words, etcd);
    let (new, old) = if words == "import" { (&decklog, "etcd") } else { (etcd, "decklog") };
    assert!(serves(new).await, "{}", new.log());
    let names = names_in(&etcd.data_dir());
    let is_unfinished = |name: &String| name.starts_with("member.to-");
    assert!(names.contains(&format!("member.{old}-1")) && !names.iter().any(is_unfinished), "{names:?}");
    assert_eq!(kinds_of_segments(&etcd.folder.path().join("log-disk")), 1);
}

/// Checks whether the binary of `launch` starts on the data directory. Panics if it starts without the data.
async fn serves(launch: &Launch) -> bool {
    let mut server = Server::spawn(launch.clone());
    let mut client = KvClient::new(server.channel.clone());
    let found = wait_for(async || {
        if server.exit_report().is_some() {
            return Some(false);
        }
        let response =
            client.range(RangeRequest { key: "key".into(), ..RangeRequest::default() }).await.ok()?;
        assert_eq!(response.get_ref().count, 1, "{} has started without the data", launch.program.display());
        Some(true)
    });
    found.await.unwrap_or_else(|| panic!("the server neither serves nor ends:\n{}", launch.log()))
}

/// Counts the WAL formats in a directory by the lengths of the segment names, which are longer in etcd than in Decklog.
fn kinds_of_segments(wal_dir: &Path) -> usize {
    let segments = names_in(wal_dir).into_iter().filter(|name| name.ends_with(".wal"));
    segments.map(|name| name.len()).collect::<std::collections::BTreeSet<_>>().len()
}
