//! Tests the schedule of audits and retries. The schedule spans hours, so the tests advance the simulated clock of an
//! idle single-member cluster.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::Mutex;

use super::*;
use crate::backup::{ObjectDefect, ObjectIter, ObjectTarget, SegmentAuthor};
use crate::base::ids::{ClusterId, LogPosition, Term};
use crate::cluster::backup_writer::{
    BackupState, BackupWriterParts, Error as WriterError, MemberHost, MemberLineage, RecorderStart,
    SegmentWriter,
};
use crate::pipeline::apply::Applier;
use crate::state::ReplicatedState;
use crate::state::snapshot::SnapshotSource;
use crate::storage::MemoryStore;
use crate::telemetry::metrics::Metrics;

/// An in-memory backup target that counts batch downloads and can make them fail. In these tests, only the periodic
/// verification of the backup makes batch downloads. The target can also reject uploads.
#[derive(Default)]
struct FlakyTarget {
    objects: Mutex<BTreeMap<String, Bytes>>,
    fails: Mutex<bool>,
    downloads: Mutex<usize>,
    /// `Some` makes the target reject uploads, and counts the rejected ones.
    refused_uploads: Mutex<Option<usize>>,
}

impl ObjectTarget for FlakyTarget {
    fn create(&self, name: &str, content: Bytes) -> Result<(), Error> {
        if let Some(refused) = &mut *self.refused_uploads.lock() {
            *refused += 1;
            return Err(Error::S3("403".to_owned()));
        }
        if self.exists(name)? {
            return Err(Error::Exists(name.to_owned()));
        }
        self.objects.lock().insert(name.to_owned(), content);
        Ok(())
    }

    fn get(&self, name: &str) -> Result<Bytes, Error> {
        let missing = || Error::Unusable { name: name.to_owned(), defect: ObjectDefect::Missing };
        self.objects.lock().get(name).cloned().ok_or_else(missing)
    }

    fn get_each<'a>(&'a self, names: Box<dyn Iterator<Item = String> + 'a>) -> ObjectIter<'a> {
        *self.downloads.lock() += 1;
        let fails = *self.fails.lock();
        Box::new(
            names.map(move |name| if fails { Err(Error::S3("503".to_owned())) } else { self.get(&name) }),
        )
    }

    fn exists(&self, name: &str) -> Result<bool, Error> {
        Ok(self.objects.lock().contains_key(name))
    }

    fn children(&self, name: &str) -> Result<Vec<String>, Error> {
        let child = |path: &String| {
            Some(path.strip_prefix(name)?.split('/').find(|part| !part.is_empty())?.to_owned())
        };
        let children: BTreeSet<String> = self.objects.lock().keys().filter_map(child).collect();
        Ok(children.into_iter().collect())
    }

    fn remove(&self, name: &str, _children: &[String]) -> Result<(), Error> {
        panic!("nothing in {name} is old enough to be removed")
    }

    fn is_directory(&self) -> bool {
        false
    }

    fn pause(&self, _time: Duration) {}
}

struct IdleLeader {
    applier: Mutex<Applier>,
    uptime: Mutex<Duration>,
}

impl BackupHost for IdleLeader {
    fn time_of_day(&self) -> i64 {
        micros(self.uptime())
    }

    fn uptime(&self) -> Duration {
        *self.uptime.lock()
    }

    fn leader_term(&self) -> Option<Term> {
        Some(Term(1))
    }

    fn catch_up(&self) -> Result<u64, WriterError> {
        Ok(0)
    }

    fn author(&self) -> Option<SegmentAuthor> {
        None
    }

    fn read_backup_state(&self) -> Option<BackupState> {
        None
    }

    fn write_backup_state(&self, _state: &BackupState) -> io::Result<()> {
        Ok(())
    }

    fn spawn(&self, work: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        work();
        Ok(())
    }
}

impl MemberHost for IdleLeader {
    fn capture_state(&self) -> Result<SnapshotSource, WriterError> {
        Ok(self.applier.lock().capture(Instant::now() + Duration::from_hours(1)))
    }

    fn is_known_author(&self, _author: SegmentAuthor) -> Option<bool> {
        None
    }
}

fn idle_writer() -> (SegmentWriter, Arc<IdleLeader>, Arc<FlakyTarget>, Archive) {
    let (state, _) = ReplicatedState::recover(Arc::new(MemoryStore::new())).expect("the store is empty");
    let applier = Applier::new(state, LogPosition::default());
    let (position, revision, reader) = (applier.position(), applier.revision(), applier.reader());
    let host = Arc::new(IdleLeader { applier: Mutex::new(applier), uptime: Mutex::default() });
    let target = Arc::new(FlakyTarget::default());
    let archive = Archive::with_target(target.clone(), None).expect("no key is read");
    let writer = SegmentWriter::new(BackupWriterParts {
        archive: archive.clone(),
        retention: FULL_BACKUP_INTERVAL,
        cluster: ClusterId(1),
        lineage: MemberLineage::default(),
        host: host.clone(),
        reader,
        metrics: Metrics::new(false),
        start: RecorderStart { position, revision, replayed_through: position.index },
        memory: 1 << 20,
    });
    (writer, host, target, archive)
}

#[test]
fn refused_uploads_are_repeated_less_and_less_often() {
    let (mut writer, host, target, _) = idle_writer();
    let mut run_for = |seconds: u32| {
        for _ in 0..seconds {
            *host.uptime.lock() += Duration::from_secs(1);
            writer.step();
        }
    };
    run_for(10);
    *target.refused_uploads.lock() = Some(0);
    run_for(70);
    assert!(target.refused_uploads.lock().is_some_and(|refused| refused >= 10), "a short outage");
    run_for(600);
    *target.refused_uploads.lock() = Some(0);
    run_for(600);
    assert_eq!(target.refused_uploads.lock().take(), Some(20));
    let objects = target.objects.lock().len();
    run_for(30);
    assert!(target.objects.lock().len() > objects, "the backup continues");
}

#[test]
fn an_audit_that_the_target_interrupts_is_repeated_at_the_next_inspection() {
    let (mut writer, host, target, archive) = idle_writer();
    let mut audits_after = |time: Duration| {
        *host.uptime.lock() += time;
        (0..8).for_each(|_| writer.step());
        std::mem::take(&mut *target.downloads.lock()) > 0
    };
    assert!(!audits_after(Duration::ZERO), "a new base needs no audit");
    *target.fails.lock() = true;
    assert!(audits_after(AUDIT_INTERVAL));
    assert!(!audits_after(RETRY_PAUSE), "a whole base is not read every few seconds");
    *target.fails.lock() = false;
    assert!(audits_after(INSPECTION_INTERVAL), "the failed audit counts as done");
    assert!(!audits_after(INSPECTION_INTERVAL), "the finished audit is repeated");
    assert_eq!(
        archive.full_backup_numbers(1).expect("listed").len(),
        1,
        "an outage is no reason for a new base"
    );
}
