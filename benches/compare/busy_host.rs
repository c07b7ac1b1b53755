//! Compares long-running operations on a host whose cores are busy: how long they take, and how much they delay puts.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::activity::BusyLoops;
use crate::client;
use crate::load::Load;
use crate::options::Options;
use crate::report::Case;
use crate::servers::{Binaries, Cluster, Kind, Machine};

const FILL: [&str; 7] = ["fill", "--keys", "100000", "--value-size", "500", "--clients", "500"];
const PUTS: [&str; 9] = ["put", "--clients", "100", "--rate", "500", "--keys", "1000", "--key-size", "25"];
const LOOPS_PER_CORE: usize = 2;
const JOIN_LIMIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of samples per round for the two noisiest cases: snapshot and login.
const NOISY_SAMPLES: usize = 10;
const ROOT: &str = "root:secret";

/// One round of measurements on a filled server, and the results collected so far.
struct Round<'a> {
    cluster: Cluster,
    kind: Kind,
    binaries: &'a Binaries,
    options: &'a Options,
    cases: &'a mut Vec<Case>,
}

/// # Errors
/// A server, etcdctl or the load tool fails.
pub async fn measure(binaries: &Binaries, options: &Options, cases: &mut Vec<Case>) -> Result<(), String> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    for round in 0..options.rounds {
        for kind in binaries.round_order(round) {
            eprintln!("round {} of {}: {kind:?}", round + 1, options.rounds);
            let cluster = Cluster::start(binaries.of(kind), 1, &[]).await?;
            // The second fill leaves old revisions for the compaction to remove.
            for _ in 0..2 {
                Load::new(&cluster, &binaries.decklog, &FILL).run()?;
            }
            let _loops = BusyLoops::start(LOOPS_PER_CORE * cores, Machine::Shared)?;
            Round { cluster, kind, binaries, options, cases }.run().await?;
        }
    }
    Ok(())
}

impl Round<'_> {
    async fn run(mut self) -> Result<(), String> {
        let member = self.cluster.first()?;
        let (endpoint, snapshot) = (member.endpoint(), member.settings.data_dir().join("snapshot.db"));
        let ctl = Etcdctl { binary: Path::new(&self.binaries.etcd).with_file_name("etcdctl"), endpoint };
        let channel = client::channel(&ctl.endpoint)?;
        let (list, snapshot) = (["get", "", "--prefix", "-w", "protobuf"], snapshot.to_string_lossy());
        self.repeat("list", async || ctl.run(&list).await).await?;
        self.repeat("keys-only list", async || ctl.run(&[&list[..], &["--keys-only"]].concat()).await)
            .await?;
        self.repeat("HashKV", async || ctl.run(&["endpoint", "hashkv"]).await).await?;
        let revision = client::known_revision(&channel).await?;
        self.once("compaction", client::compact(&channel, revision)).await?;
        self.repeat("defragmentation", async || client::defragment(&channel).await).await?;
        for _ in 0..NOISY_SAMPLES {
            self.repeat("snapshot", async || ctl.run(&["snapshot", "save", &snapshot]).await).await?;
        }
        let mut new = self.cluster.new_member(Machine::Shared)?;
        let id = client::add_learner(&channel, &new.peer_url()).await?;
        let join = async {
            new.launch();
            let (new_channel, started) = (client::channel(&new.endpoint())?, Instant::now());
            while client::revision(&new_channel).await < Some(revision) {
                if started.elapsed() > JOIN_LIMIT {
                    return Err("the new member does not get the data in time".to_owned());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        self.once("new member", join).await?;
        client::remove(&channel, id).await?;
        for args in [&["user", "add", ROOT][..], &["user", "grant-role", "root", "root"], &["auth", "enable"]]
        {
            ctl.run(args).await?;
        }
        for _ in 0..NOISY_SAMPLES {
            let started = Instant::now();
            ctl.run(&["--user", ROOT, "get", "key"]).await?;
            self.add("login and get", started.elapsed().as_secs_f64() * 1e3);
        }
        Ok(())
    }

    async fn once(
        &mut self,
        name: &str,
        work: impl Future<Output = Result<(), String>>,
    ) -> Result<(), String> {
        self.during_puts(name, async { work.await.map(|()| 1) }).await
    }

    /// Repeats `work` for `options.seconds`, so that enough puts are measured for a p99.
    async fn repeat(&mut self, name: &str, work: impl AsyncFn() -> Result<(), String>) -> Result<(), String> {
        let seconds = self.options.seconds;
        let repeated = async {
            let (started, mut times) = (Instant::now(), 0);
            while started.elapsed().as_secs_f64() < seconds {
                work().await?;
                times += 1;
            }
            Ok(times)
        };
        self.during_puts(name, repeated).await
    }

    /// Records the mean duration of an operation, and the p99 latency of concurrent puts. `work` returns how many times
    /// it ran the operation.
    async fn during_puts(
        &mut self,
        name: &str,
        work: impl Future<Output = Result<u32, String>>,
    ) -> Result<(), String> {
        let timed = async {
            let started = Instant::now();
            work.await.map(|times| started.elapsed() / times)
        };
        let (puts, took) = Load::new(&self.cluster, &self.binaries.decklog, &PUTS).during(timed).await?;
        self.add(name, took.as_secs_f64() * 1e3);
        self.add(
            &format!("{name}, p99 latency of concurrent puts"),
            puts["latency_us"]["p99"].as_f64().unwrap_or(f64::NAN) / 1e3,
        );
        Ok(())
    }

    fn add(&mut self, name: &str, milliseconds: f64) {
        eprintln!("    {name}: {milliseconds:.1} ms");
        Case::named(self.cases, name, "ms").add(self.kind, json!({"once": milliseconds}));
    }
}

/// Runs the `etcdctl` binary against one member.
struct Etcdctl {
    binary: PathBuf,
    endpoint: String,
}

impl Etcdctl {
    async fn run(&self, args: &[&str]) -> Result<(), String> {
        let mut command = Command::new(&self.binary);
        command.args(["--endpoints", &self.endpoint, "--command-timeout", "120s"]).args(args);
        let output = tokio::task::spawn_blocking(move || command.stdout(Stdio::null()).output()).await;
        let output = output.map_err(|error| error.to_string())?;
        let output = output.map_err(|error| format!("{}: {error}", self.binary.display()))?;
        let failed = || format!("etcdctl {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr));
        if output.status.success() { Ok(()) } else { Err(failed()) }
    }
}
