//! Keeps a standby from beginning a cluster of its own by mistake. A forced standby tells the voters that they are
//! removed, which can stop them.

use super::directory::inspected_view;
use super::{Startup, flags};
use crate::cluster::start::{self, ClusterView, Reporter, Wait};
use crate::config::Config;
use crate::pipeline::consensus::memberships_in_wal;
use crate::server::Error;
use crate::server::open::{OpenedLog, OpenedStore};
use crate::state::command::{self, Kind};
use crate::state::members::Membership;
use crate::storage::datadir::{self, DivergedMark};

/// Refuses to bootstrap a cluster with `--standby`, and to use the data of a diverged standby without it.
pub(in crate::server) fn check_standby_flag(config: &Config) -> Result<(), Error> {
    if !config.member.is_standby
        && let Some(reason) = DivergedMark::of(&config.data_dir).reason()
    {
        return Err(Error::startup_refused(format!("cannot start without --standby: {reason}")));
    }
    // The decision refuses this, too, but only after the start has created certificates and registered for discovery.
    let refusal =
        flags::of(config).standby_bootstrap_error().filter(|_| !datadir::is_initialised(&config.data_dir));
    refusal.map_or(Ok(()), |why| Err(Error::startup_refused(why.to_string())))
}

impl Startup {
    /// Refuses a forced start of a standby while its voters serve. In a mixed cluster, no learner is ever forced: silent
    /// voters may return, and etcd exits as soon as one peer says that it was removed. `view` is the examined one.
    pub(super) async fn check_learner_recovery(
        &self,
        view: &ClusterView,
        wal: &OpenedLog,
        store: &OpenedStore,
    ) -> Result<(), Error> {
        if !view.member(view.member_id).is_some_and(|own| own.is_learner) {
            return Ok(());
        }
        let is_standby = holds_standby(view, wal, store);
        let flag =
            if self.config.member.force_new_cluster { "--force-new-cluster" } else { "--continue-alone" };
        let stored = Membership::clone(&store.state.tables.members.now());
        let [committed, _] =
            memberships_in_wal(&wal.content, store.store.applied().index, stored).map_err(Error::from_wal)?;
        if committed.mixed().is_some() {
            let wait = if is_standby { Wait::StandbyOfEtcdIsForced } else { Wait::LearnerOfEtcdIsForced };
            return Err(Error::startup_refused(wait(flag).to_string()));
        }
        if !is_standby {
            return Ok(());
        }
        let Some(url) = start::serving_voter(view, &self.tls).await else { return Ok(()) };
        Err(Error::startup_refused(Wait::StandbyIsForced { flag, url }.to_string()))
    }

    /// Other members ignore a code that has not acted. A standby must not, because it lacks `--standby` in such a
    /// start, and would become a voter. The notes have the code as spent, so a restart during a partition cannot use it.
    pub(super) async fn refuse_spent_code(&self, wal: &OpenedLog, store: &OpenedStore) -> Result<(), Error> {
        if self.config.member.auto.as_ref().is_none_or(|auto| auto.recovery_code.is_none()) {
            return Ok(());
        }
        let view = inspected_view(wal, store)?;
        if !holds_standby(&view, wal, store) {
            return Ok(());
        }
        self.check_learner_recovery(&view, wal, store).await?;
        Err(Error::startup_refused(Wait::StandbyHasSpentCode.to_string()))
    }

    /// Logs how a standby without a leader fails over. With `auto`, the decision does that.
    pub(super) fn advise_standby(&mut self, reporter: &Reporter) {
        let members = reporter.members.now();
        if !self.status.is_auto() && members.get(reporter.identity.member).is_some_and(|own| own.is_standby())
        {
            self.wait_log
                .log(&Wait::StandbyWithoutLeader { is_mixed: members.mixed().is_some() }.to_string());
        }
    }
}

/// `view` is the examined one. After a crash, only the WAL may have the client URLs that the member has published.
fn holds_standby(view: &ClusterView, wal: &OpenedLog, store: &OpenedStore) -> bool {
    let Some(own) = view.member(view.member_id).filter(|own| own.is_learner) else { return false };
    let applied = store.store.applied().index.0;
    let entries = wal.content.entries.iter().filter(|entry| entry.index > applied);
    // Applying the WAL reports an entry that cannot be decoded.
    let batches = entries.filter_map(|entry| command::decode(entry.index, &entry.data).ok());
    let published = batches.flat_map(|batch| batch.commands).rev().find_map(|command| match command.kind {
        Some(Kind::MemberAttributes(request)) if request.member_id == own.id => request.member_attributes,
        _ => None,
    });
    published.map_or(own.is_standby, |attributes| attributes.client_urls.is_empty())
}
