//! Converts the data directory of a stopped member from etcd to Decklog (import), and back (export). To raft, a
//! conversion looks like a restart: the IDs, term, vote and log are preserved. This module orders the steps,
//! `etcd_files` implements etcd's file formats, and `Exchange` swaps the files.

mod export;
mod import;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub(crate) use export::export;
pub(crate) use import::import;

use crate::config::Config;
use crate::pipeline::apply::{self, EtcdSettings};
use crate::state::etcd_files::{self, DirectoryError, EtcdWal};
use crate::state::mvcc::{self, HashKv};
use crate::state::snapshot;
use crate::storage::datadir::{self, Exchange, ServerKind};
use crate::storage::{self, EtcdVersions};

/// The interval between progress messages during a long step.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const MEBIBYTE: u64 = 1 << 20;

/// Why converting a data directory failed. The server that could start on the directory before, etcd or Decklog, still
/// can.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0} contains no etcd or Decklog data; specify the data directory, which contains member/")]
    NoMember(PathBuf),
    #[error(
        "the new data has HashKV {} at revision {}, but the old data has {} at revision {}; please report this bug",
        new.hash, new.revision, old.hash, old.revision
    )]
    Hash { old: HashKv, new: HashKv },
    #[error(
        "this cluster's WAL has entries that etcd cannot read; start the member, run `decklog move back` with \
         --to, and stop it again"
    )]
    Native,
    #[error("this member has not received its data yet, or was removed from its cluster")]
    NotAMember,
    #[error("the cluster's etcd version is {cluster}; omit --to")]
    OtherVersion { cluster: String },
    #[error("the directory is already in etcd {cluster} format; run decklog import, then export it again")]
    AlreadyExported { cluster: String },
    #[error("the cluster's etcd version is {cluster}; correct --etcd-version")]
    OtherEtcd { cluster: String },
    #[error(
        "etcd would crash on the peer URL {0:?}; start the member, and correct the URL with etcdctl member update. The % \
         before a zone must be %25"
    )]
    PeerUrl(String),
    #[error("the cluster is in the middle of a downgrade; start the member, and cancel the downgrade")]
    Downgrade,
    #[error(transparent)]
    Etcd(#[from] DirectoryError),
    #[error(transparent)]
    File(#[from] etcd_files::Error),
    #[error(transparent)]
    DataDir(#[from] datadir::Error),
    #[error(transparent)]
    Server(#[from] super::Error),
    #[error(transparent)]
    Storage(#[from] storage::Error),
    #[error(transparent)]
    Snapshot(#[from] snapshot::Error),
    #[error(transparent)]
    Keyspace(#[from] mvcc::Error),
    #[error(transparent)]
    Apply(#[from] apply::Error),
}

/// The parameters of one import or export.
pub(crate) struct Conversion<'a> {
    /// Supplies the data directory and the WAL directory. The member's other flags are known only with `--take-over`.
    pub config: &'a Config,
    /// Only check that the conversion is possible.
    pub is_dry_run: bool,
    /// Receives a progress message for each step, and periodically during long steps.
    pub report: &'a dyn Fn(&str),
}

/// The result of a conversion.
pub(crate) enum Converted {
    /// The directory is in the target format. The paths are the directories to which this run moved the old data, if
    /// any.
    Done(Vec<PathBuf>),
    /// A dry run found no obstacle to the conversion.
    Possible,
}

/// Implements `--take-over`: imports etcd's data at startup, or finishes an interrupted import.
///
/// # Errors
/// See `Error`.
pub(super) fn take_over(config: &Config) -> Result<(), Error> {
    let report = |step: &str| tracing::info!(step, "converting the etcd data");
    if let Converted::Done(kept) = import(&Conversion { config, is_dry_run: false, report: &report }, None)?
        && !kept.is_empty()
    {
        tracing::info!(
            ?kept,
            "converted the etcd data; delete the retained directories when you no longer need them"
        );
    }
    Ok(())
}

pub(super) fn is_fresh_from_restore(config: &Config) -> bool {
    let wal_dir = config.wal_dir.clone().unwrap_or_else(|| config.data_dir.join("member/wal"));
    EtcdWal::read(&wal_dir).is_ok_and(|log| log.is_fresh_from_restore())
}

/// Returns the settings for applying etcd's raft entries, for a member whose store is at `store`.
pub(super) fn etcd_settings(config: &Config, store: &Path) -> EtcdSettings {
    EtcdSettings {
        versions: Some(EtcdVersions::next_to(store)),
        min_lease_ttl: config.raft.min_lease_ttl(),
        max_learners: Some(config.member.max_learners),
    }
}

impl Conversion<'_> {
    /// Returns the settings for applying etcd's raft entries. Only `--take-over` knows the member's flags, so other
    /// conversions allow any number of learners.
    fn etcd_settings(&self, store: &Path) -> EtcdSettings {
        let settings = etcd_settings(self.config, store);
        if self.config.take_over {
            settings
        } else {
            EtcdSettings { max_learners: Some(usize::MAX), ..settings }
        }
    }

    /// Locks the data directory, and runs `convert` if the directory is in the format `from`. Unless this is a dry run,
    /// it then completes the file swap, including one that was interrupted earlier.
    fn run(
        &self,
        from: ServerKind,
        convert: impl FnOnce(&mut Exchange) -> Result<(), Error>,
    ) -> Result<Converted, Error> {
        let root: &Path = &self.config.data_dir;
        let mut exchange = Exchange::lock(root, self.config.wal_dir.as_deref(), from)?;
        let is_needed = ServerKind::of(root)?.ok_or_else(|| Error::NoMember(root.to_owned()))? == from;
        if is_needed {
            convert(&mut exchange)?;
        }
        Ok(match self.is_dry_run {
            true if is_needed => Converted::Possible,
            true => Converted::Done(Vec::new()),
            false => Converted::Done(exchange.finish()?),
        })
    }

    /// Runs `write` on new directories, and swaps them with the member's current data. After an error, the new
    /// directories are deleted.
    fn replace(
        &self,
        exchange: &Exchange,
        write: impl FnOnce(&datadir::DataDirPaths) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let written = exchange.begin().map_err(Error::from).and_then(|paths| write(&paths));
        let replaced = written.and_then(|()| Ok(exchange.commit()?));
        if replaced.is_err()
            && let Err(error) = exchange.discard()
        {
            (self.report)(&format!("cannot delete the unfinished files: {error}"));
        }
        replaced
    }

    /// Reports that copying `bytes` of data has started. Returns a progress callback that takes the bytes copied so
    /// far.
    fn report_copy(&self, bytes: u64) -> impl FnMut(u64) + '_ {
        let total = bytes.div_ceil(MEBIBYTE);
        (self.report)(&format!("copying {total} MiB"));
        let mut reported = Instant::now();
        move |done| {
            if reported.elapsed() >= PROGRESS_INTERVAL {
                reported = Instant::now();
                (self.report)(&format!("copied {} of {total} MiB", (done / MEBIBYTE).min(total)));
            }
        }
    }

    fn check_hashes(&self, old: HashKv, new: HashKv) -> Result<(), Error> {
        if old != new {
            return Err(Error::Hash { old, new });
        }
        (self.report)(&format!("old and new data have HashKV {} at revision {}", new.hash, new.revision));
        Ok(())
    }
}
