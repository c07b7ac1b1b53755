//! Compacts as a Kubernetes API server does: once per interval, up to the revision that it saw one interval earlier.
//! Records how long each compaction takes, and the server's disk and memory usage afterwards.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use serde_json::{Value, json};
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::caller::KubeCaller;
use crate::tools::bench::cpu;
use crate::wire::etcdserverpb as pb;

const COMPACT: &str = "/etcdserverpb.KV/Compact";

/// The finished compactions of a phase, and whether one is in progress.
#[derive(Default)]
pub struct CompactionLog {
    is_running: AtomicBool,
    finished: Mutex<Vec<FinishedCompaction>>,
}

#[derive(Clone, Copy)]
pub struct FinishedCompaction {
    took: Duration,
    /// The size of the store on disk after the compaction.
    disk_bytes: i64,
    resident_bytes: Option<u64>,
}

impl CompactionLog {
    pub fn is_running(&self) -> bool {
        self.is_running.load(Ordering::Relaxed)
    }

    pub fn finished(&self) -> Vec<FinishedCompaction> {
        self.finished.lock().clone()
    }
}

impl FinishedCompaction {
    pub fn json(&self) -> Value {
        json!({
            "seconds": self.took.as_secs_f64(),
            "server_disk_bytes": self.disk_bytes,
            "server_resident_bytes": self.resident_bytes,
        })
    }

    pub fn text(&self) -> String {
        let (seconds, disk) = (self.took.as_secs_f64(), self.disk_bytes as f64 / 1e6);
        let resident = self.resident_bytes.map(|bytes| format!(", {:.0} MB resident", bytes as f64 / 1e6));
        format!("compaction: {seconds:.1} s, then {disk:.0} MB on the disk{}", resident.unwrap_or_default())
    }
}

pub async fn run(mut caller: KubeCaller, interval: Duration, pids: Vec<u32>, log: Arc<CompactionLog>) {
    let mut ticks = interval_at(Instant::now(), interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut earlier = None;
    loop {
        ticks.tick().await;
        let now = caller.status().await.and_then(|status| status.header).map(|header| header.revision);
        let Some(revision) = std::mem::replace(&mut earlier, now) else {
            continue;
        };
        // Unlike an API server, request a physical compaction, so that the response time shows how long the removal
        // takes.
        let request = pb::CompactionRequest { revision, physical: true }.encode_to_vec().into();
        let started = Instant::now();
        log.is_running.store(true, Ordering::Relaxed);
        let compacted = caller.try_call("compact", (COMPACT, request), |_| Ok(1)).await;
        log.is_running.store(false, Ordering::Relaxed);
        let took = started.elapsed();
        if let (Ok(()), Some(status)) = (compacted, caller.status().await) {
            let resident_bytes = cpu::resident_bytes(&pids);
            log.finished.lock().push(FinishedCompaction { took, disk_bytes: status.db_size, resident_bytes });
        }
    }
}
