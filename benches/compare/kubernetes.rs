//! Compares Decklog with etcd under synthetic loads that resemble a Kubernetes control plane.

use serde_json::{Value, json};

use crate::load::Load;
use crate::options::Options;
use crate::overwrites::wait_for_last_write;
use crate::report::Case;
use crate::servers::{AUTO_TLS, Binaries, Kind, PEER_AUTO_TLS};
use crate::store::QUOTA;
use crate::{device, usage};

/// The `decklog bench` arguments of a load that runs on fresh servers, and the figures to take from its output.
struct Run {
    args: &'static [&'static str],
    /// The name, the unit, the JSON pointer of the figure, and the factor to the unit.
    figures: &'static [(&'static str, &'static str, &'static str, f64)],
}

/// A run with this flag has three members, with TLS on all connections.
const SECURE: &str = "--insecure-skip-tls-verify";
const WRITTEN: &str = "/written_bytes";
const STEADY_CPU: &str = "/steady/server_cpu_seconds";
/// The servers' steady request rates may differ by at most this share. A server that falls behind would appear to need
/// less CPU.
const RATE_TOLERANCE: f64 = 0.03;

pub const METHOD: &str = "Each workload starts with fresh servers. Rows with a node count use `decklog bench kube`. \
All servers sustained the same request rate without errors. **1000 nodes** runs for 30 s.

**5000 nodes** is [profile 5000](README.md#try-your-hardware), shortened with `--seconds 150 --compaction-interval 60`. \
It includes two compactions, the first of which removes little. Kubernetes compacts only every five minutes, so Decklog's lead may be smaller in practice. \
Memory is measured at the end. It includes etcd's mapped database file, but not Decklog's page cache.";

const RUNS: [Run; 7] = [
    Run {
        args: &["kube", "--profile", "5000", "--seconds", "150", "--compaction-interval", "60"],
        figures: &[
            ("5000 nodes, CPU usage", "s per 150 s", STEADY_CPU, 1.0),
            ("5000 nodes, resident memory", "MiB", "/steady/server_resident_bytes", 1.0 / usage::MIB),
            (
                "5000 nodes, p50 write latency between compactions",
                "us",
                "/steady/requests/usual writes/latency_us/p50",
                1.0,
            ),
            (
                "5000 nodes, p99 write latency between compactions",
                "us",
                "/steady/requests/usual writes/latency_us/p99",
                1.0,
            ),
            (
                "5000 nodes, p99 write latency during compactions",
                "us",
                "/steady/requests/in compaction/latency_us/p99",
                1.0,
            ),
        ],
    },
    Run {
        args: &["kube", "--nodes", "1000", "--seconds", "30"],
        figures: &[
            ("1000 nodes, CPU usage", "ms per 30 s", STEADY_CPU, 1e3),
            ("1000 nodes, resident memory", "MiB", "/steady/server_resident_bytes", 1.0 / usage::MIB),
        ],
    },
    Run {
        args: &["kube", "--nodes", "1000", "--seconds", "30", SECURE],
        figures: &[("1000 nodes, three members with TLS, total CPU usage", "ms per 30 s", STEADY_CPU, 1e3)],
    },
    Run {
        args: &["kube", "--objects", "200000", "--object-size", "2000", "--seconds", "1"],
        figures: &[(
            "paginated list of 200,000 pods (2 KB each), CPU time",
            "ms",
            "/start/server_cpu_seconds",
            1e3,
        )],
    },
    Run {
        args: &[
            "fill",
            "--keys",
            "1000",
            "--rate",
            "100",
            "--clients",
            "10",
            "--value-size",
            "1024",
            "--seconds",
            "60",
        ],
        figures: &[("1 KiB puts at 100/s, disk writes per put", "KiB", WRITTEN, 1.0 / 1024e3)],
    },
    Run {
        args: &["watch-latency", "--clients", "100", "--rate", "2000", "--seconds", "10"],
        figures: &[("100 watchers, 2000 writes/s, p99 event latency", "us", "/latency_us/p99", 1.0)],
    },
    Run {
        args: &[
            "watch-fanout",
            "--clients",
            "1000",
            "--streams",
            "10",
            "--writers",
            "64",
            "--key-size",
            "32",
            "--value-size",
            "32",
        ],
        figures: &[(
            "1000 watchers, 64 concurrent puts, CPU per event",
            "us",
            "/server_cpu_us_per_operation",
            1.0,
        )],
    },
];

/// # Errors
/// A server or the load tool fails, or one server falls behind the other.
pub async fn measure(binaries: &Binaries, options: &Options, cases: &mut Vec<Case>) -> Result<(), String> {
    for Run { args, figures } in RUNS {
        let selected: Vec<_> = figures.iter().filter(|(name, ..)| options.wants(name)).collect();
        if selected.is_empty() {
            continue;
        }
        let has_floor =
            !args.contains(&SECURE) && figures.iter().any(|(_, _, pointer, _)| *pointer == STEADY_CPU);
        let counts_writes = figures.iter().any(|(_, _, pointer, _)| *pointer == WRITTEN);
        for round in 0..options.rounds {
            eprintln!("round {} of {}: {}", round + 1, options.rounds, args.join(" "));
            let mut rates = Vec::new();
            for kind in binaries.round_order_with(has_floor, round) {
                if counts_writes {
                    device::check_quiet().await?;
                }
                let cluster = match args.contains(&SECURE) {
                    true => binaries.start(kind, 3, &[QUOTA, AUTO_TLS, PEER_AUTO_TLS]).await?,
                    false => binaries.start(kind, 1, &[QUOTA]).await?,
                };
                let load = Load::new(&cluster, &binaries.decklog, args);
                let result = match counts_writes {
                    true => run_counting_writes(load, cluster.first()?.running_pid()?).await?,
                    false => load.run()?,
                };
                rates.extend(result["steady"]["operations_per_second"].as_f64().map(|rate| (kind, rate)));
                for (name, unit, pointer, factor) in &selected {
                    if kind == Kind::Floor && *pointer != STEADY_CPU {
                        continue;
                    }
                    let number = result.pointer(pointer).and_then(Value::as_f64);
                    let number =
                        number.ok_or_else(|| format!("the output of the load tool has no {pointer}"))?;
                    Case::named(cases, name, unit).add(kind, json!({"once": number * factor}));
                }
            }
            if figures.iter().any(|(_, _, pointer, _)| pointer.starts_with("/steady"))
                && rates.iter().any(|(_, rate)| (rate / rates[0].1 - 1.0).abs() > RATE_TOLERANCE)
            {
                return Err(format!(
                    "{}: a server fell behind; requests a second: {rates:.0?}",
                    args.join(" ")
                ));
            }
        }
    }
    Ok(())
}

/// Runs the load and returns the load tool's output, with the bytes written to the block device added as
/// `written_bytes`. The count excludes the files that a new server preallocates, and includes the store's last batch.
async fn run_counting_writes(load: Load, pid: u32) -> Result<Value, String> {
    wait_for_last_write(pid).await?;
    let before = device::written_bytes()?;
    let mut result = load.run()?;
    wait_for_last_write(pid).await?;
    result["written_bytes"] = json!(device::written_bytes()? - before);
    Ok(result)
}
