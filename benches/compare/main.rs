//! Compares Decklog with etcd. Each round starts both in turn on fresh directories, and drives them with the same load.
//! Prints tables, and saves the figures in `target/tmp/compare`, even those of a failed run. `--write` publishes a
//! complete run in `benches/results`, README.md and docs/performance.md. `--baseline BINARY` adds another Decklog build.
//!
//! ```sh
//! cargo bench --bench compare -- --members 1              # one member
//! cargo bench --bench compare -- --members 3              # three members
//! cargo bench --bench compare -- --operations             # every request and command, worst first
//! cargo bench --bench compare -- --store                  # memory, disk and restart of a full store
//! cargo bench --bench compare -- --overwrites             # disk writes under scattered overwrites
//! cargo bench --bench compare -- --low-rate               # CPU and wake-ups, idle and at 70 writes/s
//! cargo bench --bench compare -- --control-plane          # a real Kubernetes control plane
//! cargo bench --bench compare -- --kubernetes             # a synthetic load of larger clusters
//! cargo bench --bench compare -- --busy-host              # long operations while all cores are busy
//! cargo bench --bench compare -- --floods                 # one client floods a server with little memory
//! cargo bench --bench compare -- --limits                 # limits of Decklog itself, without etcd
//! ```
//!
//! `--compaction`, `--open`, `--rejoin`, `--disk-faults` and `--proxies` only print their figures; see `other.rs`.
//!
//! The servers keep their data below `$TMPDIR`. If that is in memory, `--limits` measures only the limits that a slow
//! disk would dominate. `--etcd BINARY` selects any version of etcd; by default, etcd is looked up in `$DECKLOG_PEERS`
//! and PATH.

mod activity;
mod backup;
mod busy_host;
mod certificates;
mod chart;
mod client;
mod control_plane;
mod device;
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
mod low_rate;
mod one_member;
mod operations;
mod options;
mod other;
mod overwrites;
#[path = "../../tests/support/ports.rs"]
mod ports;
mod proxy;
mod report;
mod servers;
mod stopped_watchers;
mod store;
mod summary;
mod table;
mod threads;
mod three_members;
mod usage;

use std::panic::AssertUnwindSafe;
use std::process::ExitCode;

use futures_util::FutureExt;
use tokio::signal::unix::{SignalKind, signal};

use options::Options;
use report::{Case, Mode, Report};
use servers::Binaries;

const INCOMPLETE: &str = "This run failed, so some cases or rounds are missing.";

// The minimal server (`floor`) runs from this binary, and must use the same allocator as Decklog.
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
    // Sync first, so that the kernel does not write back build output during a measurement.
    rustix::fs::sync();
    if let Some(other) = options.other {
        println!("Measured: {measured}.\n");
        return supervise(other.measure(&options)).await;
    }
    let etcd = options.etcd()?;
    let etcd_version = servers::etcd_version(&etcd)?;
    let floor = std::env::current_exe().map_err(|error| error.to_string())?.display().to_string();
    let binaries =
        Binaries { etcd, decklog: options.decklog.clone(), baseline: options.baseline.clone(), floor };
    let mut cases = Vec::new();
    let result = supervise(measure(&binaries, &options, &mut cases)).await;
    if cases.is_empty() {
        return result.and(Err("no case matches --only".to_owned()));
    }
    let report = Report {
        mode: options.mode,
        rounds: options.rounds,
        seconds: options.seconds,
        rate: options.rate,
        measured,
        caveat: result.as_ref().map_or(INCOMPLETE, |()| "").to_owned(),
        etcd_version,
        cases,
    };
    // Saving comes first, because printing fails once the terminal is closed.
    let saved = report.save();
    println!("# {}\n\n{}", report.title(), table::of(&report));
    result.and(saved.map(|path| eprintln!("compare: saved the results in {path}")))?;
    if options.write {
        report.write()?;
        report::write_summary()?;
    }
    Ok(())
}

/// Runs the selected mode. Each result is added to `cases` immediately, so that a later failure does not lose it.
async fn measure(binaries: &Binaries, options: &Options, cases: &mut Vec<Case>) -> Result<(), String> {
    match options.mode {
        Mode::OneMember => one_member::measure(binaries, options, cases).await?,
        Mode::ThreeMembers => three_members::measure(binaries, options, cases).await?,
        Mode::Operations => operations::measure(binaries, options, cases).await?,
        Mode::Kubernetes => kubernetes::measure(binaries, options, cases).await?,
        Mode::ControlPlane => control_plane::measure(binaries, options, cases).await?,
        Mode::BusyHost => busy_host::measure(binaries, options, cases).await?,
        Mode::Floods => floods::measure(binaries, options, cases).await?,
        Mode::Store => store::measure(binaries, options, cases).await?,
        Mode::Overwrites => overwrites::measure(binaries, options, cases).await?,
        Mode::LowRate => low_rate::measure(binaries, options, cases).await?,
        Mode::Limits | Mode::LimitsInMemory => limits::measure(binaries, options, cases).await?,
    }
    match cases.iter().find(|case| case.lacks_figure()) {
        Some(case) => Err(format!("{}: a measurement produced no figure", case.name)),
        None => Ok(()),
    }
}

/// Runs a measurement, and converts a panic or a signal into an error. In both cases the measurement is dropped, which
/// stops its servers, and thaws and unmounts its disk.
async fn supervise(measure: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    let listen = |kind| signal(kind).map_err(|error| format!("cannot handle signals: {error}"));
    let (mut terminate, mut hangup) = (listen(SignalKind::terminate())?, listen(SignalKind::hangup())?);
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Err("interrupted".to_owned()),
        _ = terminate.recv() => Err("terminated".to_owned()),
        _ = hangup.recv() => Err("the terminal was closed".to_owned()),
        result = AssertUnwindSafe(measure).catch_unwind() => result.map_err(|_printed| "the harness panicked")?,
    }
}
