//! Measures Decklog's own limits without comparing it with etcd, such as the longest put during other work.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::activity::{Activity, run_busy_loops};
use crate::client;
use crate::disk::{self, DiskProbe};
use crate::load::{Load, cpu_per_operation};
use crate::options::Options;
use crate::report::{Case, Mode, Spread};
use crate::servers::{Binaries, Cluster, Kind, Machine};
use crate::stopped_watchers::StoppedWatchers;
use crate::store::{self, QUOTA};
use crate::usage::MIB;
use crate::{backup, three_members, usage};

/// The names of the measurement groups. `--only` selects groups by substring.
const DISK: &str = "disk: the disk probe alone";
const BUSY: &str = "busy: puts during other activities";
const READS: &str = "reads: a full store";
const STOPPED: &str = "stopped: watchers that stop reading";
const MANY: &str = "many: 1000 clients";
const JOINING: &str = "joining: a new member";
const BACKUP: &str = "backup: its cost, and a restore";
const LARGE: &str = "large: 4 GiB";

/// About the duration of the puts during a compaction.
const DISK_TIME: Duration = Duration::from_secs(30);
const LARGE_FILL: [&str; 4] = ["--keys", "4194304", "--value-size", "1024"];
/// Arguments for a second fill. Its keys are one byte longer than those of `LARGE_FILL`, so they are all new.
const MORE_FILL: [&str; 6] = ["--keys", "2097152", "--value-size", "1024", "--key-size", "25"];
const MORE_KEYS: f64 = 2_097_152.0;
const MORE_KEY_BYTES: f64 = 25.0;
const STOPPED_WATCHERS: usize = 100;
/// The number of CPU-bound processes that simulate a joining member, which keeps both cores of a two-core machine busy.
const BUSY_LOOPS: usize = 2;
const ALONE: &str = "of three members alone";
/// The minimum length of a measurement with stopped watchers. In a shorter one, single stalls of the machine would
/// determine the p99.
const MIN_STOPPED_TIME: Duration = Duration::from_secs(10);
const READ_SAMPLES: usize = 7;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
const FSYNC_METRICS: [&str; 2] =
    ["etcd_disk_wal_fsync_duration_seconds_count", "etcd_disk_backend_commit_duration_seconds_count"];

/// The highest acceptable CPU steal. With more, the result would reflect other load on the host.
const MAX_STEAL: f64 = 0.003;
/// How long a measurement is retried while CPU steal exceeds `MAX_STEAL`.
const RETRY_TIME: Duration = Duration::from_secs(120);

/// Measured puts, with the output of the load tool.
struct Puts {
    result: Value,
    /// The longest write and fsync of the disk probe during the puts, in ms.
    longest_flush: f64,
    /// The CPU steal during the puts, as a share of all cores.
    steal: f64,
}

/// Puts measured during an activity, and then alone for the same duration, so that disk stalls are equally likely in
/// both.
struct Comparison {
    alone: Puts,
    during: Puts,
    took: Duration,
}

impl Comparison {
    fn steal(&self) -> f64 {
        self.alone.steal.max(self.during.steal)
    }
}

struct Limits<'a> {
    tool: &'a str,
    options: &'a Options,
    cases: &'a mut Vec<Case>,
}

/// # Errors
/// A server or the load tool fails.
pub async fn measure(binaries: &Binaries, options: &Options, cases: &mut Vec<Case>) -> Result<(), String> {
    let mut limits = Limits { tool: &binaries.decklog, options, cases };
    let is_wanted = |group: &str| {
        let is_of_mode = options.mode == Mode::Limits || [BUSY, STOPPED, JOINING].contains(&group);
        is_of_mode && options.wants(group)
    };
    let wants = |group: &str| {
        let wanted = is_wanted(group);
        if wanted {
            eprintln!("{group}");
        }
        wanted
    };
    if wants(DISK) {
        limits.disk().await?;
    }
    if wants(MANY) {
        limits.many().await?;
    }
    if wants(STOPPED) {
        limits.stopped().await?;
    }
    if is_wanted(BUSY) || is_wanted(READS) {
        let cluster = limits.start_full_member().await?;
        if wants(READS) {
            limits.reads(&cluster).await?;
        }
        if wants(BUSY) {
            limits.busy(&cluster).await?;
        }
    }
    if wants(JOINING) {
        limits.joining().await?;
    }
    if wants(BACKUP) {
        backup::measure(&binaries.decklog, options, &mut |name, unit, value| limits.add(name, unit, value))
            .await?;
    }
    if options.large && wants(LARGE) {
        limits.large().await?;
    }
    Ok(())
}

impl Limits<'_> {
    /// Adds a value to a row. Prints the value at once, because a whole run takes long.
    fn add(&mut self, name: &str, unit: &str, value: f64) {
        eprintln!("    {name}: {value:.3} {unit}");
        Case::named(self.cases, name, unit).add(Kind::Decklog, json!({"once": value}));
    }

    fn puts(&self, cluster: &Cluster) -> Load {
        let rate = self.options.rate.to_string();
        Load::new(cluster, self.tool, &["put", "--clients", "100", "--rate", &rate])
    }

    /// Starts a fresh member.
    async fn start_member(&self) -> Result<Cluster, String> {
        Cluster::start(self.tool, 1, &[QUOTA]).await
    }

    /// Puts every key, and waits until the member is idle.
    async fn fill(&self, cluster: &Cluster, keys: u64) -> Result<(), String> {
        Load::new(cluster, self.tool, &["fill", "--clients", "100", "--keys", &keys.to_string()]).run()?;
        usage::wait_until_idle(cluster.first()?.running_pid()?).await
    }

    async fn start_full_member(&self) -> Result<Cluster, String> {
        let cluster = self.start_member().await?;
        self.fill(&cluster, self.options.keys).await?;
        Ok(cluster)
    }

    /// Measures puts during an action.
    async fn during<T>(
        &self,
        cluster: &Cluster,
        action: impl Future<Output = Result<T, String>>,
    ) -> Result<(Puts, T), String> {
        let (disk, before) = (DiskProbe::start()?, usage::cpu_times()?);
        let (result, done) = self.puts(cluster).during(action).await?;
        let longest_flush = disk.longest_flush()?;
        Ok((Puts { result, longest_flush, steal: usage::steal_since(before)? }, done))
    }

    /// Repeats a measurement until CPU steal is at most `MAX_STEAL` or `RETRY_TIME` has passed. Returns the result with
    /// the lowest steal.
    async fn repeat_while_disturbed(
        mut measure: impl AsyncFnMut() -> Result<Comparison, String>,
    ) -> Result<Comparison, String> {
        let started = Instant::now();
        let mut best = measure().await?;
        let mut steal = best.steal();
        while steal > MAX_STEAL && started.elapsed() < RETRY_TIME {
            eprintln!("    again: the CPU steal was {:.1} %", steal * 100.0);
            let retry = measure().await?;
            steal = retry.steal();
            best = if steal < best.steal() { retry } else { best };
        }
        Ok(best)
    }

    /// Measures puts without a concurrent activity for `took`, but for at least `options.seconds`.
    async fn alone(&self, cluster: &Cluster, took: Duration) -> Result<Puts, String> {
        let idle = async {
            tokio::time::sleep(took.max(Duration::from_secs_f64(self.options.seconds))).await;
            Ok(())
        };
        Ok(self.during(cluster, idle).await?.0)
    }

    /// Adds the result rows for puts during an activity and for the same puts alone. `alone_name` labels the rows for
    /// puts alone.
    fn add_comparison(&mut self, (activity, alone_name): (&str, &str), comparison: &Comparison) {
        let Comparison { alone, during, took } = comparison;
        let longest = |puts: &Puts| puts.result["latency_us"]["max"].as_f64().unwrap_or(f64::NAN) / 1e3;
        self.add(&format!("duration of {activity}, with puts"), "ms", took.as_secs_f64() * 1e3);
        let ratio = p99(&during.result) / p99(&alone.result);
        self.add(&format!("put p99 during {activity}, ratio to puts alone"), "", ratio);
        self.add(&format!("longest put during {activity}"), "ms", longest(during));
        let flush = "longest fsync of the disk probe";
        self.add(&format!("{flush} during {activity}"), "ms", during.longest_flush);
        // The longest put minus the longest fsync approximates the server's share of the delay. It is inexact, because
        // the puts and the probe may hit different stalls.
        let beyond = (longest(during) - during.longest_flush).max(0.0);
        self.add(&format!("longest put minus that fsync, during {activity}"), "ms", beyond);
        let name = format!("CPU steal during {activity}");
        self.add(&name, "%", comparison.steal() * 100.0);
        self.add(&format!("put p99 {alone_name}"), "ms", p99(&alone.result) / 1e3);
        self.add(&format!("longest put {alone_name}"), "ms", longest(alone));
        self.add(&format!("{flush} during puts {alone_name}"), "ms", alone.longest_flush);
    }

    async fn busy(&mut self, cluster: &Cluster) -> Result<(), String> {
        let keys = self.options.keys;
        for _ in 0..self.options.rounds {
            for activity in Activity::ALL {
                let name = activity.name(keys);
                eprintln!("  {name}");
                let comparison = Self::repeat_while_disturbed(async || {
                    if activity == Activity::Compaction {
                        self.fill(cluster, keys).await?;
                    }
                    let (during, took) =
                        self.during(cluster, activity.run(cluster, self.tool, self.options)).await?;
                    usage::wait_until_idle(cluster.first()?.running_pid()?).await?;
                    Ok(Comparison { alone: self.alone(cluster, took).await?, during, took })
                });
                let comparison = comparison.await?;
                self.add_comparison((&name, "alone"), &comparison);
            }
        }
        Ok(())
    }

    async fn reads(&mut self, cluster: &Cluster) -> Result<(), String> {
        let small = self.start_member().await?;
        self.fill(&small, 1000).await?;
        let keys = self.options.keys.to_string();
        let cpu = |tool: &str, cluster: &Cluster, args: &[&str], seconds: f64| {
            let args = [&["range-many", "--clients", "1", "--connections", "1"], args].concat();
            let load = Load::new(cluster, tool, &args).seconds(seconds);
            load.run().and_then(|result| cpu_per_operation(&result))
        };
        // Reading this many pages reads each key-value pair about once.
        let pages = (self.options.keys / 500).to_string();
        let unread = ["--keys", &keys, "--limit", "500", "--warm-up", "0", "--total", &pages];
        let unread = cpu(self.tool, cluster, &unread, self.options.seconds)?;
        self.add(&format!("page of 500 out of {keys} keys, not recently read, CPU"), "us", unread);
        let reads: [(&Cluster, &[&str]); 6] = [
            (cluster, &["--keys", &keys, "--count-only"]),
            (&small, &["--keys", "1000", "--limit", "500"]),
            (cluster, &["--keys", &keys, "--limit", "500"]),
            (cluster, &["--keys", &keys, "--limit", "500", "--within", "1000"]),
            (cluster, &["--keys", &keys, "--limit", "500", "--revision", &keys]),
            (cluster, &["--keys", "1000", "--limit", "500"]),
        ];
        for _ in 0..self.options.rounds {
            // Alternate between the reads in short samples, and compare only adjacent samples. Within seconds, the
            // machine's speed varies by more than the reads differ.
            let mut samples_by_read = [const { Vec::new() }; 6];
            for _ in 0..READ_SAMPLES {
                for ((cluster, args), samples_by_read) in reads.iter().zip(&mut samples_by_read) {
                    samples_by_read.push(cpu(self.tool, cluster, args, self.options.seconds / 3.0)?);
                }
            }
            let median = |samples: &[f64]| Spread::of(samples.iter().copied()).median;
            let ratio = |samples: &[f64], others: &[f64]| {
                Spread::of(samples.iter().zip(others).map(|(sample, other)| sample / other)).median
            };
            let [count, of_small, page, of_few, older, cached] = &samples_by_read;
            self.add(&format!("count of {keys} keys, CPU"), "us", median(count));
            self.add("page of 500 out of a store of 1000 keys, CPU", "us", median(of_small));
            let name =
                format!("random page of 500 out of a range of {keys} keys, CPU, ratio to a range of 1000");
            self.add(&name, "", ratio(page, of_few));
            let name = format!(
                "random page of 500 out of {keys} keys at an older revision, CPU, ratio to the newest"
            );
            self.add(&name, "", ratio(older, page));
            let name = format!("cached page of 500 out of {keys} keys, CPU, ratio to a store of 1000");
            self.add(&name, "", ratio(cached, of_small));
            let name = format!("random page of 500 out of {keys} keys, CPU, ratio to a store of 1000");
            self.add(&name, "", ratio(page, of_small));
        }
        Ok(())
    }

    /// Measures puts while watchers have stopped reading. The baseline is measured both before and after, because the
    /// machine's speed varies as much as the expected effect.
    async fn stopped(&mut self) -> Result<(), String> {
        let name = format!("{STOPPED_WATCHERS} stopped watchers");
        let time = MIN_STOPPED_TIME.max(Duration::from_secs_f64(self.options.seconds));
        for _ in 0..self.options.rounds {
            let cluster = self.start_member().await?;
            let (member, endpoint) = (cluster.first()?.running_pid()?, cluster.first()?.endpoint());
            let channel = client::channel(&endpoint)?;
            // The puts themselves need memory, so a first run allocates it.
            self.alone(&cluster, Duration::ZERO).await?;
            let (before, _) = usage::memory_mib(member)?;
            let (first, highest_alone) = self.puts(&cluster).during(highest_memory(member, time)).await?;
            let (between, _) = usage::memory_mib(member)?;
            let from = client::known_revision(&channel).await? + 1;
            let stopped = StoppedWatchers::open(endpoint, (STOPPED_WATCHERS, from)).await?;
            // The watchers count as stopped only after the buffers of their connections are full.
            self.alone(&cluster, Duration::ZERO).await?;
            let (during, highest) = self.puts(&cluster).during(highest_memory(member, time)).await?;
            let last = client::known_revision(&channel).await?;
            let started = Instant::now();
            let read = stopped.resume(last);
            let took = started.elapsed().as_secs_f64() * 1e3;
            if let Err(error) = &read {
                eprintln!("compare: {error}");
            }
            let (after, _) = self.puts(&cluster).during(highest_memory(member, time)).await?;
            let ratio = p99(&during) / f64::midpoint(p99(&first), p99(&after));
            self.add(&format!("put p99 with {name}, ratio to puts without"), "", ratio);
            let memory = (highest - between - (highest_alone - before)).max(0.0);
            self.add(&format!("memory for {name}"), "MiB", memory);
            let gaps = f64::from(u8::from(read.is_err()));
            self.add(&format!("gaps for {name} after they resume"), "", gaps);
            self.add(&format!("catch-up time of {name}"), "ms", took);
        }
        Ok(())
    }

    /// Measures the disk probe and CPU steal without a server. On some machines, disk writes take CPU time from all
    /// processes, which makes puts wait for other load.
    async fn disk(&mut self) -> Result<(), String> {
        let describe = |error: std::io::Error| format!("cannot write below $TMPDIR: {error}");
        let seconds = self.options.seconds;
        for _ in 0..self.options.rounds {
            let longest = disk::longest_flush_in(DISK_TIME).map_err(describe)?;
            let name = format!("longest fsync of the disk probe, in {DISK_TIME:?}");
            self.add(&name, "ms", longest.as_secs_f64() * 1e3);

            let name = format!("CPU steal from {BUSY_LOOPS} CPU-bound processes");
            let before = usage::cpu_times()?;
            run_busy_loops(BUSY_LOOPS, seconds).await?;
            self.add(&name, "%", usage::steal_since(before)? * 100.0);
            let before = usage::cpu_times()?;
            let flushes =
                std::thread::spawn(move || disk::longest_flush_in(Duration::from_secs_f64(seconds)));
            run_busy_loops(BUSY_LOOPS, seconds).await?;
            let steal = usage::steal_since(before)?;
            flushes.join().map_err(|_panic| "the disk probe has panicked")?.map_err(describe)?;
            self.add(&format!("{name} and the disk probe"), "%", steal * 100.0);
        }
        Ok(())
    }

    async fn many(&mut self) -> Result<(), String> {
        const PUTS: [&str; 5] = ["put", "--clients", "1000", "--connections", "100"];
        for _ in 0..self.options.rounds {
            let cluster = self.start_member().await?;
            let member = cluster.first()?;
            let channel = client::channel(&member.endpoint())?;
            let mut at = Vec::new();
            let mut result = Value::Null;
            for load in [None, Some(Load::new(&cluster, self.tool, &PUTS))] {
                if let Some(load) = load {
                    result = load.seconds(self.options.seconds).run()?;
                }
                let revision = client::known_revision(&channel).await?;
                at.push((member.metrics(&FSYNC_METRICS)?, revision as f64));
            }
            let syncs = (at[1].0 - at[0].0) / (at[1].1 - at[0].1);
            let switches = result["server_context_switches_per_operation"].as_f64().unwrap_or(f64::NAN);
            self.add("WAL and store fsyncs per put, 1000 clients", "", syncs);
            self.add("context switches per put, 1000 clients", "", switches);
            self.add("put, 1000 clients, CPU", "us", cpu_per_operation(&result)?);
        }
        Ok(())
    }

    async fn joining(&mut self) -> Result<(), String> {
        let cluster = Cluster::start(self.tool, 3, &[three_members::FLAGS, &[QUOTA]].concat()).await?;
        let leader = three_members::leader_of(&cluster).await?;
        client::fill(&leader, self.options.keys).await?;
        for pid in cluster.pids() {
            usage::wait_until_idle(pid).await?;
        }
        for _ in 0..self.options.rounds {
            // This measurement is not retried on high CPU steal. With all cores busy, the members' own writes can cause
            // steal.
            let busy_loops = run_busy_loops(BUSY_LOOPS, self.options.seconds);
            let (during, ()) = self.during(&cluster, busy_loops).await?;
            let took = Duration::from_secs_f64(self.options.seconds);
            let comparison = Comparison { alone: self.alone(&cluster, took).await?, during, took };
            let name = format!("{BUSY_LOOPS} CPU-bound processes");
            self.add_comparison((&name, ALONE), &comparison);
            let comparison = Self::repeat_while_disturbed(async || {
                // The new member simulates a separate machine, because only the work of the existing members is
                // measured.
                let joining =
                    three_members::join_once((&cluster, &leader), self.options.keys, Machine::Separate);
                let (during, (took, new_member)) = self.during(&cluster, joining).await?;
                drop(new_member);
                Ok(Comparison { alone: self.alone(&cluster, took).await?, during, took })
            });
            self.add_comparison(("a snapshot to a new member", ALONE), &comparison.await?);
        }
        Ok(())
    }

    async fn large(&mut self) -> Result<(), String> {
        let mut cluster = self.start_member().await?;
        let [resident, highest, _, _, cpu, _] =
            store::measure_full(&mut cluster, self.tool, &LARGE_FILL).await?;
        self.add("4 Mi keys x 1 KiB: resident memory after the load", "MiB", resident);
        self.add("4 Mi keys x 1 KiB: peak resident memory", "MiB", highest);
        self.add("4 Mi keys x 1 KiB: restart, CPU", "ms", cpu);
        Load::new(&cluster, self.tool, &[&["fill", "--clients", "100"], &MORE_FILL[..]].concat()).run()?;
        let member = cluster.first()?.running_pid()?;
        usage::wait_until_idle(member).await?;
        let (with_more, highest) = usage::memory_mib(member)?;
        self.add("2 Mi keys x 1 KiB more: peak resident memory", "MiB", highest);
        let per_key = (with_more - resident) * MIB / MORE_KEYS - MORE_KEY_BYTES;
        self.add("resident memory per additional key, without the key itself", "bytes", per_key);
        Ok(())
    }
}

fn p99(result: &Value) -> f64 {
    result["latency_us"]["p99"].as_f64().unwrap_or(f64::NAN)
}

/// The highest resident memory during `time`, in MiB.
async fn highest_memory(pid: u32, time: Duration) -> Result<f64, String> {
    let (mut most, started) = (0.0_f64, Instant::now());
    while started.elapsed() < time {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        most = most.max(usage::memory_mib(pid)?.0);
    }
    Ok(most)
}
