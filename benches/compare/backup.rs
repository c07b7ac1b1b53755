//! Measures the cost of the continuous backup: CPU per put, restore time, and the delay until a write is backed up. The
//! backup is encrypted and written to a local directory.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use decklog::internal::wire::etcdserverpb::PutRequest;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use futures_util::future::try_join_all;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use crate::load::{Load, cpu_per_operation, output_of};
use crate::options::Options;
use crate::servers::Cluster;
use crate::store::QUOTA;
use crate::{client, usage};

const KEY: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";
const CLIENTS: u64 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(300);

/// A callback that receives the name, unit and value of one result row.
type AddRow<'a> = dyn FnMut(&str, &str, f64) + 'a;

/// A temporary directory that holds a backup, its encryption key and the restored data.
struct BackupDir<'a> {
    tool: &'a str,
    dir: TempDir,
}

/// # Errors
/// A server or a tool fails.
pub async fn measure(tool: &str, options: &Options, add: &mut AddRow<'_>) -> Result<(), String> {
    for round in 0..options.rounds {
        let mut cpu = [[0.0; 2]; 2];
        for has_backup in [round % 2 == 0, round % 2 == 1] {
            let backup = BackupDir::new(tool)?;
            let cluster =
                if has_backup { backup.start(1).await? } else { Cluster::start(tool, 1, &[QUOTA]).await? };
            let load = Load::new(&cluster, tool, &["put"]).seconds(options.seconds).run()?;
            cpu[usize::from(has_backup)] =
                [cpu_per_operation(&load)?, cpu_per_random_put(&cluster, options).await?];
        }
        add("CPU per put with a backup, ratio to none", "", cpu[1][0] / cpu[0][0]);
        add(
            "CPU per put of values that do not compress, with a backup, ratio to none",
            "",
            cpu[1][1] / cpu[0][1],
        );
        add("time from a write to its backup, when the leader is killed", "s", backup_delay(tool).await?);
    }
    measure_restores(tool, options, add).await
}

/// Returns the server's CPU seconds per put of 256 random bytes. The load tool cannot measure this, because it repeats
/// one value, which compresses well.
async fn cpu_per_random_put(cluster: &Cluster, options: &Options) -> Result<f64, String> {
    let member = cluster.first()?;
    let (pid, kv) = (member.running_pid()?, KvClient::new(client::channel(&member.endpoint())?));
    let (started, before) = (Instant::now(), usage::cpu_seconds(pid)?);
    let clients = (0..CLIENTS).map(async |seed| {
        let (mut kv, mut random, mut puts) = (kv.clone(), SmallRng::seed_from_u64(seed), 0_u32);
        while started.elapsed().as_secs_f64() < options.seconds {
            let (key, value) =
                (format!("{:024}", random.random_range(0..10_000)), random.random::<[u8; 256]>());
            let put = PutRequest { key: key.into(), value: value.to_vec().into(), ..PutRequest::default() };
            kv.put(put).await.map_err(|status| status.to_string())?;
            puts += 1;
        }
        Ok::<_, String>(puts)
    });
    let puts: u32 = try_join_all(clients).await?.into_iter().sum();
    Ok((usage::cpu_seconds(pid)? - before) / f64::from(puts))
}

/// Returns the seconds until an acknowledged write reaches the backup in the worst case: the write follows just after a
/// backup segment, and the leader is killed shortly before it writes the next segment.
async fn backup_delay(tool: &str) -> Result<f64, String> {
    let backup = BackupDir::new(tool)?;
    let mut cluster = backup.start(3).await?;
    let leader = client::leader(&cluster.endpoints()).await?;
    let channel = client::channel(&cluster.members[leader].endpoint())?;
    let write = async || {
        client::put(channel.clone(), "value").await.map_err(|status| status.to_string())?;
        client::known_revision(&channel).await
    };
    backup.wait_until_saved(write().await?).await?;
    let (revision, acknowledged) = (write().await?, Instant::now());
    tokio::time::sleep(Duration::from_millis(2500)).await;
    cluster.members[leader].kill();
    backup.wait_until_saved(revision).await?;
    Ok(acknowledged.elapsed().as_secs_f64())
}

/// Times restores from a full backup of all keys plus one change per key, and compares them with `snapshot restore`.
async fn measure_restores(tool: &str, options: &Options, add: &mut AddRow<'_>) -> Result<(), String> {
    let backup = BackupDir::new(tool)?;
    // Enable the backup only after the first fill, so that the full backup contains all keys.
    let mut cluster = Cluster::start(tool, 1, &[QUOTA]).await?;
    let member = cluster.members.first_mut().ok_or("no member")?;
    let (endpoint, keys) = (member.endpoint(), options.keys.to_string());
    let fill = || Load::of(tool, &["fill", "--keys", &keys], std::slice::from_ref(&endpoint), &[]).run();
    fill()?;
    member.terminate().await?;
    member.settings.more_flags.extend(backup.flags());
    member.launch();
    member.wait_until_healthy().await?;
    backup.wait_until_saved(1).await?;
    fill()?;
    let channel = client::channel(&endpoint)?;
    let revision = client::known_revision(&channel).await?;
    backup.run(&["snapshot", "save", "history.db", "--endpoints", &endpoint])?;
    client::compact(&channel, revision).await?;
    backup.run(&["snapshot", "save", "compacted.db", "--endpoints", &endpoint])?;
    backup.wait_until_saved(revision).await?;
    member.terminate().await?;
    for _ in 0..options.rounds {
        let restore_seconds = backup.time_restore(&["restore", "--from=backup", "--backup-key-file=key"])?;
        add(&format!("restore of a base and {keys} changes"), "s", restore_seconds);
        for (file, name) in [("history.db", "the same data"), ("compacted.db", "its compacted result")] {
            let ratio = restore_seconds / backup.time_restore(&["snapshot", "restore", file])?;
            add(&format!("that restore, ratio to snapshot restore of {name}"), "", ratio);
        }
    }
    Ok(())
}

impl<'a> BackupDir<'a> {
    fn new(tool: &'a str) -> Result<Self, String> {
        let backup = Self { tool, dir: tempfile::tempdir().map_err(|error| error.to_string())? };
        fs::write(backup.path("key"), KEY).map_err(|error| error.to_string())?;
        Ok(backup)
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn flags(&self) -> [String; 2] {
        [format!("--backup-to={}", self.path("backup")), format!("--backup-key-file={}", self.path("key"))]
    }

    async fn start(&self, members: usize) -> Result<Cluster, String> {
        let [target, key] = self.flags();
        Cluster::start(self.tool, members, &[QUOTA, &target, &key]).await
    }

    /// Runs `decklog` with `args` in the temporary directory, and returns its standard output.
    fn run(&self, args: &[&str]) -> Result<String, String> {
        output_of(Command::new(self.tool).args(args).current_dir(self.dir.path()))
    }

    /// Runs a restore command, deletes the restored data, and returns the command's duration in seconds.
    fn time_restore(&self, args: &[&str]) -> Result<f64, String> {
        let started = Instant::now();
        self.run(&[args, &["--data-dir=restored"]].concat())?;
        let took = started.elapsed();
        fs::remove_dir_all(self.path("restored")).map_err(|error| error.to_string())?;
        Ok(took.as_secs_f64())
    }

    async fn wait_until_saved(&self, revision: i64) -> Result<(), String> {
        let started = Instant::now();
        let last_revision =
            |listed: String| listed.rsplit_once("to   revision ")?.1.split(' ').next()?.parse().ok();
        while self.run(&["backup", "list", "backup"]).ok().and_then(last_revision) < Some(revision) {
            if started.elapsed() > TIMEOUT {
                return Err(format!("revision {revision} does not reach the backup"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
