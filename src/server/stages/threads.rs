//! Spawns the threads of the pipeline stages, and converts their errors to server errors.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{Builder, JoinHandle};

use tokio::sync::mpsc;

use crate::pipeline::{apply, consensus, persist};
use crate::server::stop::StageExit;
use crate::server::{CHECK_DISK, Error, apply_batch};
use crate::state::command::UndecodableEntry;
use crate::state::mvcc;

pub(super) struct StageThreads {
    pub exits: mpsc::Sender<StageExit>,
    /// Whether the member runs with `--initial-cluster-state=auto`. Corruption errors then keep their type, so that the
    /// next startup can repair the data. All other errors become text, labelled with the stage's name.
    pub is_auto: bool,
}

/// An error with which the thread of a pipeline stage can exit.
pub(super) trait StageError: std::error::Error {
    /// Converts the error to a typed server error if it shows that the member's data is corrupt or lost. Returns `None`
    /// otherwise.
    fn into_corruption(self) -> Option<Error>;

    fn remedy(&self) -> &'static str {
        CHECK_DISK
    }
}

impl StageThreads {
    /// Starts the thread of a stage, which reports its result when it exits. The stage is dropped only after that
    /// report. Other stages that fail because its channels have closed therefore report later, and the first report
    /// gives the root cause.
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
            // The `decklog` binary aborts on a panic, but an application with an embedded member keeps running and
            // needs the error.
            let result = match catch_unwind(AssertUnwindSafe(|| run(&mut stage))) {
                Ok(result) => result.map_err(convert),
                Err(_printed) => Err(Error::Stage { stage: name, reason: "it panicked".to_owned() }),
            };
            // Ignore a failed send, which only means that the server is already gone.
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

impl StageError for apply_batch::Error {
    fn into_corruption(self) -> Option<Error> {
        let Self::Apply(apply::Error::Store(fault)) = self else { return None };
        fault.into_corruption()
    }

    fn remedy(&self) -> &'static str {
        if matches!(self, Self::Apply(apply::Error::Entry(UndecodableEntry::OfEtcd { .. }))) {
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
