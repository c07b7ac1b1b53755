//! Compares the time until `decklog open` serves a snapshot with the duration of `decklog snapshot restore`. The
//! snapshot has 2000 MB of 4 KiB values, unless `--megabytes` is given, and needs 5 GB in `$TMPDIR`. The figures are
//! medians.

use std::fs;
use std::process::Command;
use std::time::{Instant, UNIX_EPOCH};

use super::{median, milliseconds_since, put_keys};
use crate::load::output_of;
use crate::options::Options;
use crate::servers::Cluster;
use crate::store::QUOTA;

const VALUE_BYTES: u64 = 4096;
const MAX_RATIO: f64 = 1.2;

pub async fn measure(options: &Options) -> Result<(), String> {
    let describe = |error: std::io::Error| format!("below $TMPDIR: {error}");
    let dir = tempfile::tempdir().map_err(describe)?;
    let run = |args: &str| output_of(Command::new(&options.decklog).args(args.split(' ')).current_dir(&dir));
    let cluster = Cluster::start(&options.decklog, 1, &[QUOTA]).await?;
    let keys = options.megabytes.unwrap_or(2000) * 1_000_000 / VALUE_BYTES;
    put_keys(&cluster, options, &format!("fill --keys {keys} --value-size {VALUE_BYTES}"))?;
    run(&format!("snapshot save snapshot --endpoints {}", cluster.first()?.endpoint()))?;
    drop(cluster);
    let (mut restores, mut opens) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        rustix::fs::sync();
        let started = Instant::now();
        run("snapshot restore snapshot --data-dir data")?;
        restores.push(milliseconds_since(started));
        fs::remove_dir_all(dir.path().join("data")).map_err(describe)?;
        rustix::fs::sync();
        let started = UNIX_EPOCH.elapsed().map_err(|error| error.to_string())?;
        // `open` runs `date` as soon as the opened copy has served its first read.
        let served = run("open snapshot -- date +%s%3N")?;
        let served: f64 = served.trim().parse().map_err(|error| format!("{served}: {error}"))?;
        opens.push(served - started.as_secs_f64() * 1e3);
    }
    let megabytes = fs::metadata(dir.path().join("snapshot")).map_err(describe)?.len() / 1_000_000;
    let (restore, open) = (median(restores), median(opens));
    println!("snapshot: {megabytes} MB, restore: {restore:.0} ms, open: {open:.0} ms");
    if open > MAX_RATIO * restore {
        return Err(format!("opening takes more than {MAX_RATIO} times as long as a restore"));
    }
    Ok(())
}
