//! Compares Decklog with etcd. Each round starts both in turn on fresh directories, and drives them with the same load.
//! Prints a table of ratios with their spread, and writes figures, table and chart into `benches/results`. `--write`
//! also updates the tables in README.md and docs/performance.md.
//!
//! ```sh
//! cargo bench --bench compare -- --rounds 5 --seconds 4   # one member
//! cargo bench --bench compare -- --members 3              # three members
//! cargo bench --bench compare -- --store                  # memory, disk and restart of a full store
//! cargo bench --bench compare -- --control-plane          # a real control plane of Kubernetes
//! cargo bench --bench compare -- --kubernetes             # an imitation of larger ones
//! cargo bench --bench compare -- --busy-host              # long work while other programs use all cores
//! cargo bench --bench compare -- --floods --seconds 15    # one client floods a server with little memory
//! cargo bench --bench compare -- --limits                 # limits of Decklog itself, without etcd
//! ```
//!
//! `--compaction`, `--open`, `--rejoin`, `--disk-faults` and `--proxies` only print their figures; see `other.rs`.
//!
//! The servers have their data below `$TMPDIR`. If that is in memory, `--limits` measures only those that a slow disk
//! would dominate. `--etcd PROGRAM` chooses any version of etcd; by default it is in `$DECKLOG_PEERS` or PATH.

mod activity;
mod backup;
mod busy_host;
mod chart;
mod client;
mod control_plane;
mod disk;
mod figures;
mod floods;
mod floor;
mod idle;
mod kubernetes;
#[expect(dead_code, reason = "the tests use the rest")]
#[path = "../../tests/support/launch.rs"]
mod launch;
mod limits;
mod load;
mod one_member;
mod options;
mod other;
#[path = "../../tests/support/ports.rs"]
mod ports;
mod report;
mod servers;
mod stopped_watchers;
mod store;
mod summary;
mod table;
mod three_members;
mod usage;

use std::process::ExitCode;

use options::Options;
use report::{Mode, Report};
use servers::Programs;

// The floor has the allocator of Decklog.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let result = match std::env::args().any(|arg| arg == floor::FLAG) {
        true => floor::serve().await.map_err(|error| error.to_string()),
        false => run().await,
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("compare: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> Result<(), String> {
    let options = Options::parse()?;
    if options.redraw {
        return report::redraw();
    }
    let measured = usage::environment(&options.decklog)?;
    // Otherwise the system would write the output of a build during a measurement.
    rustix::fs::sync();
    if let Some(other) = options.other {
        println!("Measured: {measured}.\n");
        return other.measure(&options).await;
    }
    let etcd = options.etcd()?;
    let etcd_version = servers::etcd_version(&etcd)?;
    let floor = std::env::current_exe().map_err(|error| error.to_string())?.display().to_string();
    let programs = Programs { etcd, decklog: options.decklog.clone(), floor };
    let cases = match options.mode {
        Mode::OneMember => one_member::measure(&programs, &options).await?,
        Mode::ThreeMembers => three_members::measure(&programs, &options).await?,
        Mode::Kubernetes => kubernetes::measure(&programs, &options).await?,
        Mode::ControlPlane => control_plane::measure(&programs, &options).await?,
        Mode::BusyHost => busy_host::measure(&programs, &options).await?,
        Mode::Floods => floods::measure(&programs, &options).await?,
        Mode::Store => store::measure(&programs, &options).await?,
        Mode::Limits | Mode::LimitsInMemory => limits::measure(&programs, &options).await?,
    };
    let report = Report {
        mode: options.mode,
        rounds: options.rounds,
        seconds: options.seconds,
        rate: options.rate,
        measured,
        note: String::new(),
        etcd_version,
        cases,
    };
    println!("{}", table::of(&report));
    if options.only.is_some() {
        return Ok(());
    }
    report.write()?;
    if options.write { report::write_summary() } else { Ok(()) }
}
