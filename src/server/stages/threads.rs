//! The threads of the stages, and the errors with which they end.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{Builder, JoinHandle};

use tokio::sync::mpsc;

use crate::pipeline::{apply, consensus, persist};
use crate::server::stop::StageExit;
use crate::server::{CHECK_DISK, Error, turn};
use crate::state::mvcc;

pub(super) struct StageThreads {
    pub exits: mpsc::Sender<StageExit>,
    /// Damage keeps its type then, because the next start heals it. Other errors are text, with the name of their stage.
    pub is_auto: bool,
}

/// The error of a stage.
pub(super) trait StageError: std::error::Error {
    /// The error of the server, if this one is about the member's data.
    fn into_corruption(self) -> Option<Error>;

    fn remedy(&self) -> &'static str {
        CHECK_DISK
    }
}

impl StageThreads {
    /// Starts the thread of a stage, which reports its result at the end. The stage itself is dropped after the report.
    /// Stages that then fail on its closed channels report later, so the first report names the cause.
    pub fn start<S: Send + 'static, E: StageError>(
        &self,
        name: &'static str,
        mut stage: S,
        run: impl FnOnce(&mut S) -> Result<(), E> + Send + 'static,
    ) -> Result<JoinHandle<()>, Error> {
        let (exits, is_auto) = (self.exits.clone(), self.is_auto);
        let body = move || {
            let convert = |error: E| {
                let as_text = Error::Stage { stage: name, reason: format!("{error}{}", error.remedy()) };
                error.into_corruption().filter(|_| is_auto).unwrap_or(as_text)
            };
            // The program ends at a panic, but the host of an embedded member continues.
            let result = match catch_unwind(AssertUnwindSafe(|| run(&mut stage))) {
                Ok(result) => result.map_err(convert),
                Err(_printed) => Err(Error::Stage { stage: name, reason: "it panicked".to_owned() }),
            };
            // The receiver is gone when the process ends.
            drop(exits.try_send(StageExit { stage: name, result }));
        };
        Ok(Builder::new().name(name.to_owned()).spawn(body)?)
    }
}

impl StageError for consensus::Error {
    fn into_corruption(self) -> Option<Error> {
        matches!(self, Self::LostEntries { .. }).then(|| self.into())
    }

    fn remedy(&self) -> &'static str {
        if matches!(self, Self::Log(_)) { CHECK_DISK } else { "" }
    }
}

impl StageError for mvcc::Error {
    fn into_corruption(self) -> Option<Error> {
        Some(Error::Keyspace(self)).filter(Error::is_lost_store)
    }
}

impl StageError for turn::Error {
    fn into_corruption(self) -> Option<Error> {
        let Self::Apply(apply::Error::Store(fault)) = self else { return None };
        fault.into_corruption()
    }

    fn remedy(&self) -> &'static str {
        if matches!(self, Self::Apply(apply::Error::Entry(entry)) if entry.is_etcd_entry()) {
            ""
        } else {
            CHECK_DISK
        }
    }
}

impl StageError for persist::Error {
    fn into_corruption(self) -> Option<Error> {
        match self {
            Self::Store(fault) => Some(Error::Store(fault)).filter(Error::is_lost_store),
            Self::Compaction(fault) => fault.into_corruption(),
        }
    }
}
