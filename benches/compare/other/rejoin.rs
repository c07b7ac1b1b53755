//! Measures how long a wiped member needs from startup until it is a voter again, with `--initial-cluster-state=auto`.
//! The store has 100 MB, unless `--megabytes` is given. Each of three members is wiped in turn, so one of them is the
//! leader.

use std::time::{Duration, Instant};

use super::put_keys;
use crate::options::Options;
use crate::servers::{self, Cluster, Member};

const TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub async fn measure(options: &Options) -> Result<(), String> {
    let mut cluster = Cluster::start(&options.decklog, 3, &["--initial-cluster-state=auto"]).await?;
    for member in &mut cluster.members {
        time_until_ready(member).await?;
    }
    let keys = options.megabytes.unwrap_or(100) * 1000;
    put_keys(&cluster, options, &format!("fill --keys {keys} --value-size 1000"))?;
    for (index, member) in cluster.members.iter_mut().enumerate() {
        member.kill();
        std::fs::remove_dir_all(member.settings.data_dir()).map_err(|error| error.to_string())?;
        member.launch();
        println!("m{index} votes after {} ms", time_until_ready(member).await?.as_millis());
    }
    Ok(())
}

/// Returns the time until `/readyz` succeeds, which shows that the member is a voter. A learner is healthy, but not
/// ready.
async fn time_until_ready(member: &mut Member) -> Result<Duration, String> {
    let (port, started) = (member.settings.client_port, Instant::now());
    loop {
        let response = servers::get(port, "/readyz").unwrap_or_default();
        if started.elapsed() > TIMEOUT {
            return Err(format!("a member does not vote within {TIMEOUT:?}\n{}", member.log_tail()));
        }
        if response.split(' ').nth(1) == Some("200") {
            return Ok(started.elapsed());
        }
        member.check_running()?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
