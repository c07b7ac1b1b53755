//! Measures every kind of request and command beside etcd, at two sizes a factor of ten apart. The rows are data:
//! `operations/scenes.yaml` lists them and explains their notation, and `operations/own_scenes.yaml` adds those that
//! etcd does not have.

mod commands;
mod connection;
mod meter;
mod page;
mod scene;
mod session;
mod template;

use std::error::Error;

use serde_json::{Value, json};

use crate::options::Options;
use crate::report::Case;
use crate::servers::{self, Binaries, Cluster, Kind};
use meter::{Meter, Usage};
use scene::{Interface, Row, Scene};
use session::{Session, Stage};

pub use page::table;

/// The large size of each scene, relative to its small one.
const SCALE: u64 = 10;
const BOOTSTRAPS: usize = 20;

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// # Errors
/// A scene cannot be set up, or a row fails. The other rows are still measured.
pub async fn measure(binaries: &Binaries, options: &Options, cases: &mut Vec<Case>) -> Result<(), String> {
    let mut failures = 0;
    for scene in scene::load()? {
        let mut rows = scene.rows();
        rows.retain(|(name, ..)| options.wants(name));
        if rows.is_empty() {
            continue;
        }
        for kind in (0..options.rounds).flat_map(|round| binaries.round_order(round)) {
            let binary = match kind {
                Kind::Etcd if scene.only_decklog => continue,
                Kind::Etcd if scene.v2 => servers::find_binary("etcd", "etcd")?,
                _ => binaries.of(kind).to_owned(),
            };
            let mut results = Vec::new();
            for size in [scene.size, scene.size * SCALE] {
                let started = std::time::Instant::now();
                let stage = Stage::start(&scene, (kind, &binary), size).await;
                let stage = stage.map_err(|error| format!("{kind:?}, setup of {}: {error}", scene.name))?;
                for (name, row, interface) in &rows {
                    let result = measure_row(&stage, &scene, row, *interface).await;
                    results.push(result.inspect_err(|error| eprintln!("{name}, {kind:?}: {error}")).ok());
                }
                eprintln!("{}, {size} {}: {kind:?} took {:.1?}", scene.name, scene.unit, started.elapsed());
            }
            let large = results.split_off(rows.len());
            for ((name, row, _), sizes) in rows.iter().zip(results.into_iter().zip(large)) {
                match sizes {
                    (Some(small), Some(large)) => {
                        Case::named(cases, name, &scene.unit).add(kind, sample(&scene, row, small, large))
                    }
                    _ => failures += 1,
                }
            }
        }
    }
    bootstraps(binaries, options, cases).await?;
    if failures == 0 { Ok(()) } else { Err(format!("{failures} measurements failed; see above")) }
}

fn sample(scene: &Scene, row: &Row, small: Value, large: Value) -> Value {
    let job_growth = if row.linear { SCALE } else { 1 };
    json!({"size": scene.size * SCALE, "job_growth": job_growth, "small": small, "large": large})
}

/// Returns the CPU time of one repetition of the row, and the peak memory. These are the figures of the commands if the
/// row runs any, and otherwise those of all members and the proxy. Decklog's own commands are also charged for the
/// members' CPU time, because several leave most of their work to them.
async fn measure_row(stage: &Stage, scene: &Scene, row: &Row, interface: Interface) -> Outcome<Value> {
    let previous_pids = stage.pids().await;
    let mut session = Session::open(stage, interface).await?;
    for work in &row.before {
        session.run(work).await?;
    }
    session.take_command_usage();
    let pids = session.pids().await;
    // The previous row or the setup has left its processes quiet.
    if !row.before.is_empty() || pids != previous_pids {
        meter::wait_until_quiet(&pids).await?;
    }
    let meter = Meter::start(&pids)?;
    let times = session.run(&row.work).await?;
    let pids = session.pids().await;
    let usage = match session.take_command_usage() {
        Some(usage) if scene.only_decklog => Usage { cpu: usage.cpu + meter.stop(&pids).await?, ..usage },
        Some(usage) => usage,
        None => Usage { cpu: meter.stop(&pids).await?, peak_mib: meter::peak_mib(&pids)? },
    };
    Ok(json!({"cpu_us": usage.cpu.as_secs_f64() * 1e6 / times as f64, "peak_mib": usage.peak_mib}))
}

/// Measures the time from starting all members of a new cluster at once until each is healthy.
async fn bootstraps(binaries: &Binaries, options: &Options, cases: &mut Vec<Case>) -> Result<(), String> {
    for members in [3, 5] {
        let name = format!("bootstrap of {members} members, slowest of {BOOTSTRAPS}");
        for kind in binaries.round_order(0).into_iter().filter(|_| options.wants(&name)) {
            let mut slowest: f64 = 0.0;
            for _ in 0..BOOTSTRAPS {
                slowest = slowest
                    .max(Cluster::start(binaries.of(kind), members, &[]).await?.started_in.as_secs_f64());
            }
            Case::named(cases, &name, "s").add(kind, json!({"once": slowest}));
        }
    }
    Ok(())
}
