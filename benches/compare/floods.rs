//! Compares servers limited to 512 MiB of memory while one client floods them with requests. Records whether the server
//! is killed, and the errors and p99 latency of a second, light client. The cgroup needs root.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use crate::load::{Load, find_errors};
use crate::options::Options;
use crate::report::{Case, P99, Report, Spread};
use crate::servers::{Binaries, Cluster, Kind, Machine};
use crate::usage;

const MEMORY_MIB: u32 = 512;
/// The load tool needs several seconds to prepare 1000 values of 1 MB. A shorter flood may end before its first request.
pub const MIN_SECONDS: f64 = 15.0;
const FILL: [&str; 7] = ["fill", "--keys", "100000", "--value-size", "1000", "--clients", "200"];
const QUIET: [&str; 7] = ["put", "--clients", "20", "--connections", "1", "--rate", "100"];
const METHOD: &str = "One member has 512 MiB of memory and 100 MB of data. A low-priority process floods it with requests, \
                      while a second client sends 100 puts per second. Each cell shows that client's p99 latency, measured \
                      from each put's scheduled start, and the server's peak resident memory.";

/// The name of a flood, its number of processes, and their command. `bench` and `ctl` are Decklog's tools.
const FLOODS: [(&str, usize, &str); 10] = [
    (NONE, 0, ""),
    ("5000 concurrent small puts", 1, "bench put --clients 5000 --connections 2 --keys 1000"),
    (
        "1000 concurrent 1 MB puts",
        1,
        "bench put --clients 1000 --connections 2 --keys 100 --value-size 1000000 --total 2000",
    ),
    (
        "500 concurrent reads of 500-key pages",
        1,
        "bench range-many --keys 100000 --limit 500 --clients 500 --connections 2",
    ),
    ("200 lists of 10 MB", 1, "bench range-many --keys 10000 --clients 200 --connections 1"),
    ("20 lists of 100 MB", 1, "bench range-many --keys 100000 --clients 20 --connections 2"),
    ("20 sorts of 100 MB by value", 20, "ctl get bench/ --prefix --sort-by VALUE --order DESCEND --limit 1"),
    (
        "5 lists of 100 MB as JSON",
        5,
        r#"curl -s $URL/v3/kv/range -d '{"key":"YmVuY2gv","range_end":"YmVuY2gw"}'"#,
    ),
    ("2000 watchers, 1 MB values", 1, "bench watch-fanout --clients 2000 --value-size 1000000"),
    (
        "a put and 20 lists in one transaction",
        1,
        "{ echo; echo put x y; yes 'get bench/ --prefix' | head -n 20; echo; echo; } | ctl txn",
    ),
];
const NONE: &str = "none";
const TOOLS: &str = r#"bench() { exec "$TOOL" bench "$@" --endpoint "$URL" --seconds 60; }; ctl() { exec "$TOOL" ctl --endpoints "$URL" "$@"; }"#;

/// The processes of a flood, which are killed on drop.
struct Flood(Vec<Child>);

impl Flood {
    /// Checks that the flood's commands could run. The server may reject their requests, but after a missing command or
    /// a wrong flag it would falsely appear to withstand the flood.
    fn check_started(&mut self, log: &Path) -> Result<(), String> {
        let log = std::fs::read_to_string(log).map_err(|error| format!("{}: {error}", log.display()))?;
        if let Some(line) = log.lines().last() {
            eprintln!("    the flooding client's last message: {line}");
        }
        for child in &mut self.0 {
            let code = child.try_wait().map_err(|error| error.to_string())?.and_then(|status| status.code());
            // The shell exits with these codes if it cannot run a command.
            if matches!(code, Some(126 | 127)) || log.contains("--help") {
                return Err(format!("the flood did not start: {log}"));
            }
        }
        Ok(())
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let group = rustix::process::Pid::from_child(child);
            // The kill fails if the flood has already exited, so ignore errors.
            drop(
                rustix::process::kill_process_group(group, rustix::process::Signal::KILL)
                    .map(|()| child.wait()),
            );
        }
    }
}

/// # Errors
/// The floods are too short, or a server does not start or cannot be filled.
pub async fn measure(binaries: &Binaries, options: &Options, cases: &mut Vec<Case>) -> Result<(), String> {
    if options.seconds < MIN_SECONDS {
        return Err(format!("a short flood may never reach the server: use --seconds {MIN_SECONDS}"));
    }
    for round in 0..options.rounds {
        for flood in FLOODS.iter().filter(|(name, ..)| options.wants(name)) {
            for kind in binaries.round_order(round) {
                let result = run(binaries.of(kind), &binaries.decklog, flood, options.seconds).await?;
                eprintln!("round {} of {}: {kind:?}, {}: {result}", round + 1, options.rounds, flood.0);
                Case::named(cases, flood.0, "ms").add(kind, result);
            }
        }
    }
    Ok(())
}

async fn run(
    binary: &str,
    tool: &str,
    (_, processes, command): &(&str, usize, &str),
    seconds: f64,
) -> Result<Value, String> {
    let mut cluster =
        Cluster::start_on(Machine::Limited(MEMORY_MIB), binary, 1, &["--quota-backend-bytes=8000000000"])
            .await?;
    Load::new(&cluster, tool, &FILL).seconds(100.0).run()?;
    let (pid, url) = (cluster.first()?.running_pid()?, cluster.first()?.endpoint());
    usage::wait_until_idle(pid).await?;
    let mut flood = Flood(Vec::new());
    let log = cluster.first()?.settings.folder.path().join("flood.log");
    let mut shell = Command::new("nice");
    shell.args(["sh", "-c", &format!("{TOOLS}; {command}")]).env("TOOL", tool).env("URL", url);
    let errors = File::create(&log).map_err(|error| format!("{}: {error}", log.display()))?;
    shell.stdout(Stdio::null()).stderr(errors).process_group(0);
    let flooding = async move {
        for _ in 0..*processes {
            flood.0.push(shell.spawn().map_err(|error| format!("cannot start the flood: {error}"))?);
        }
        tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
        flood.check_started(&log)
    };
    let quiet = Load::new(&cluster, tool, &QUIET).allowing_errors().during(flooding).await;
    // Only a server exit and failed requests count as results. Any other failure is a harness error.
    if let Err(exit) = cluster.members[0].check_running() {
        eprintln!("    {exit}");
        return Ok(json!({"end": "killed"}));
    }
    let (quiet, ()) = quiet?;
    if find_errors(&quiet).is_some() || quiet["operations"] == 0 {
        return Ok(json!({"end": "errors"}));
    }
    let p99_us = quiet.pointer(P99).and_then(Value::as_f64).ok_or("the load tool printed no p99")?;
    Ok(json!({"p99_ms": p99_us / 1e3, "peak_mib": usage::memory_mib(pid)?.1}))
}

fn rounds(case: &Case, kind: Kind) -> &[Value] {
    if kind == Kind::Etcd { &case.etcd } else { &case.decklog }
}

fn cell(rounds: &[Value]) -> String {
    let median = |field| Spread::of(rounds.iter().filter_map(|round| round[field].as_f64())).median;
    let served = Some(median("p99_ms")).filter(|p99| p99.is_finite());
    let served = served.map(|p99| format!("{p99:.0} ms, {:.0} MiB", median("peak_mib")));
    let failures = ["killed", "errors"].into_iter().filter_map(|failure| {
        let count = rounds.iter().filter(|round| round["end"] == failure).count();
        (count > 0).then(|| match rounds.len() {
            1 => format!("**{failure}**"),
            all => format!("**{failure}** in {count} of {all} rounds"),
        })
    });
    served.into_iter().chain(failures).collect::<Vec<_>>().join("; ")
}

pub fn table(report: &Report) -> String {
    let rounds = match report.rounds {
        1 => "One round".to_owned(),
        rounds => format!("Median of {rounds} rounds"),
    };
    let head = format!(
        "{rounds} of {} s.\n\n{METHOD}\n\n\
         | flood | Decklog | etcd |\n| --- | --- | --- |\n",
        report.seconds
    );
    let row = |case: &Case| format!("| {} | {} | {} |\n", case.name, cell(&case.decklog), cell(&case.etcd));
    head + &report.cases.iter().map(row).collect::<String>()
}

/// Returns the sentence about floods for the README. Floods have no row in the README's table, because their results
/// are counts, not ratios.
pub fn headline(report: &Report) -> String {
    let floods = || report.cases.iter().filter(|case| case.name != NONE);
    let [decklog, etcd] = [Kind::Decklog, Kind::Etcd].map(|kind| {
        floods().filter(|case| rounds(case, kind).iter().any(|round| round["end"].is_string())).count()
    });
    format!(
        "\nWe also [overloaded a server](benches/results/floods.md) that had 512 MiB of memory, in {} ways. etcd crashed or failed its other clients in {etcd} of these tests, and Decklog in {decklog}.\n",
        floods().count()
    )
}
