//! Measures the duration and CPU time of a compaction after 1000 changes, in two stores whose sizes differ tenfold. The
//! smaller store has 320 MB of 10 KB values, unless `--megabytes` is given. Each figure is the median of the rounds.

use std::process::Command;
use std::time::Instant;

use super::{median, milliseconds_since, put_keys};
use crate::load::output_of;
use crate::options::Options;
use crate::servers::{Cluster, Member};
use crate::{client, usage};

pub async fn measure(options: &Options) -> Result<(), String> {
    println!("| store | time, ms | CPU, ms |\n| --- | --- | --- |");
    for megabytes in [1, 10].map(|factor| factor * options.megabytes.unwrap_or(320)) {
        let cluster = Cluster::start(&options.decklog, 1, &["--quota-backend-bytes=1000000000000"]).await?;
        let flags = format!("--keys {} --value-size 10000 --clients 50 --warm-up 0", megabytes * 100);
        put_keys(&cluster, options, &format!("fill {flags}"))?;
        // The first compaction reads the whole store, and does not count.
        compact(cluster.first()?, &options.decklog).await?;
        let mut rounds = Vec::new();
        for _ in 0..options.rounds {
            put_keys(&cluster, options, &format!("put {flags} --total 1000"))?;
            rounds.push(compact(cluster.first()?, &options.decklog).await?);
        }
        let (times, cpu) = rounds.into_iter().unzip();
        println!("| {megabytes} MB | {:.0} | {:.0} |", median(times), median(cpu));
    }
    Ok(())
}

/// Runs a physical compaction. Returns its duration and the server's CPU time, both in ms.
async fn compact(member: &Member, tool: &str) -> Result<(f64, f64), String> {
    let (pid, endpoint) = (member.running_pid()?, member.endpoint());
    let revision = client::known_revision(&client::channel(&endpoint)?).await?;
    let args = format!("ctl --endpoints={endpoint} --command-timeout=1h compaction --physical {revision}");
    let (started, before) = (Instant::now(), usage::cpu_seconds(pid)?);
    output_of(Command::new(tool).args(args.split(' ')))?;
    Ok((milliseconds_since(started), (usage::cpu_seconds(pid)? - before) * 1e3))
}
