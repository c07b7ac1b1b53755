//! The simulated operator, who knows only the members' messages and the pages that they link to, and does what they
//! say.

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::replica::{LoggedCommand, number_in};
use super::{HOSTS, SECOND, Scenario, Volume, World};

/// The operator waits `PAUSE` after each action, and gives up after `MAX_STEPS` actions.
const PAUSE: u64 = 12 * SECOND;
const MAX_STEPS: usize = 30;

/// Returns the word that follows each occurrence of `prefix` in `text`.
fn words_after<'a>(text: &'a str, prefix: &str) -> Vec<&'a str> {
    text.split(prefix).skip(1).filter_map(|rest| rest.split([';', ' ']).next()).collect()
}

impl World {
    pub fn follow_advice(&mut self) {
        if self.scenario == Scenario::Ordinary {
            self.scenario = Scenario::Disasters;
        }
        for step in 0..MAX_STEPS {
            if self.becomes_complete(PAUSE) {
                return;
            }
            if self.reasons().iter().any(|(_, text)| text.contains("for 70 seconds"))
                && self.becomes_complete(80 * SECOND)
            {
                return;
            }
            let mut reasons = self.reasons();
            reasons.shuffle(&mut self.random);
            let mut remedies = [Self::repair, Self::accept_loss, Self::give_up_data];
            // Vary the order of the remedies in later steps, to avoid getting stuck. A member may know more than the
            // peer whose message recommends recovering it, and keep refusing the `--continue-alone` code from that
            // message.
            remedies.rotate_left(if step > MAX_STEPS / 2 { step % 3 } else { 0 });
            let has_acted =
                remedies.iter().any(|remedy| reasons.iter().any(|(host, text)| remedy(self, *host, text)));
            if !has_acted && !self.resolve_split_brain() && !self.reclaim_a_host() {
                self.print(0, format_args!("no message has a remedy"));
            }
        }
        panic!("promise 9: the advice does not help {}", self.describe());
    }

    /// Picks a random `--continue-alone` code from the members' messages and sets it on all hosts, without checking on
    /// the missing members. The code may be long outdated when a process reads it.
    pub fn use_a_code(&mut self) -> bool {
        let reasons = self.reasons();
        let codes: Vec<_> =
            reasons.iter().flat_map(|(_, text)| words_after(text, "--continue-alone=")).collect();
        let Some(code) = codes.choose(&mut self.random) else { return false };
        let survivor = self.set_code(code);
        match self.random.random_range(0..4) {
            0 => self.count("codes left for later", survivor),
            1 => {
                self.count("joint starts with a code", survivor);
                self.hosts.iter_mut().for_each(|host| (host.process, host.down_until) = (None, 0));
            }
            _ => self.stop(survivor),
        }
        true
    }

    /// Restarts `host` with the `--continue-alone` code that follows `prefix` in its own wait message. Returns `false`
    /// if there is none.
    pub fn use_the_code_of(&mut self, host: usize, prefix: &str) -> bool {
        let reasons = self.reasons();
        let own = reasons.iter().filter(|(at, _)| *at == host);
        let mut codes = own.flat_map(|(_, text)| words_after(text, prefix));
        let Some(code) = codes.next() else { return false };
        self.set_code(code);
        self.stop(host);
        true
    }

    fn reasons(&self) -> Vec<(usize, String)> {
        let reason = |host: usize| self.hosts[host].process.as_ref()?.reason.clone().map(|text| (host, text));
        (0..self.replicas).filter(|host| self.hosts[*host].foreign.is_none()).filter_map(reason).collect()
    }

    fn set_code(&mut self, code: &str) -> usize {
        self.print(0, format_args!("the code is {code}"));
        self.code = Some(code.to_owned());
        number_in(code).expect("a code has a name") % 100
    }

    /// Applies a remedy from the message `text` that loses no data worth keeping. Returns whether there was one.
    fn repair(&mut self, host: usize, text: &str) -> bool {
        let leader = (0..HOSTS).find_map(|it| self.leader_of(it));
        let id = |command| words_after(text, command).first().and_then(|id| u64::from_str_radix(id, 16).ok());
        let is_listed = |id: &u64| leader.and_then(|it| self.running(it)?.member(*id)).is_some();
        let holder = self.hosts[host]
            .volume
            .data
            .as_ref()
            .and_then(|own| own.stored_members.iter().find(|it| it.id == own.id).copied());
        let home = holder.map(|entry| entry.address % HOSTS).filter(|home| *home != host);
        // When no quorum is reachable, the message about a changed address omits `member update` and links to the
        // manual, which describes it.
        let moved =
            id("member update ").or(holder.map(|it| it.id).filter(|_| text.contains("old URL, or see")));
        if home.is_some() && text.contains("volume") && self.hosts[host].original.is_some() {
            self.count("volumes returned", host);
            self.return_volume(host);
        } else if let Some(home) = home.filter(|it| *it < self.replicas && text.contains("its own volume"))
            && self.reasons().iter().any(|(at, text)| *at == home && text.contains("its own volume"))
        {
            let own = self.mount(host, Volume::default());
            let other = self.mount(home, own);
            self.mount(host, other);
        } else if let Some((id, leader)) =
            moved.filter(is_listed).filter(|_| home.is_none() && holder.is_some()).zip(leader)
            && self.data(leader).members.clone().iter().all(|entry| entry.address != self.hosts[host].address)
        {
            self.count("addresses updated", host);
            self.propose(leader, LoggedCommand::UpdateAddress(id, self.hosts[host].address));
        } else if let Some((id, leader)) = id("member remove ").zip(leader)
            // No simulated learner is meant to stay a learner, so a joining member must remove an unresponsive one
            // without the operator.
            && !text.contains("meant to stay a learner")
        {
            self.propose(leader, LoggedCommand::Remove(id));
        } else if let Some(own) = self
            .running(0)
            .filter(|it| it.members.len() == 1 && it.members[0].address != self.hosts[0].address)
            && text.contains("that member's URL with etcdctl member update")
        {
            self.propose(0, LoggedCommand::UpdateAddress(own.id, self.hosts[0].address));
        } else if text.contains("restart this member if its address")
            && holder.is_some_and(|it| it.address != self.hosts[host].address)
        {
            self.stop(host);
        } else if text.contains("stop that copy") {
            self.wipe_serving_clusters();
        } else if text.contains("has a different --initial-cluster;") {
            (0..HOSTS).for_each(|host| self.stop(host));
        } else {
            return false;
        }
        true
    }

    fn accept_loss(&mut self, host: usize, text: &str) -> bool {
        if let Some(code) = words_after(text, "--continue-alone=").first() {
            let survivor = self.set_code(code);
            self.stop(survivor);
        } else if let Some(code) = words_after(text, "--accept-restore=").choose(&mut self.random) {
            self.count("points accepted", host);
            self.backup.as_mut().expect("a point is in a backup").code = Some((*code).to_owned());
            // The message that offers `--accept-restore` says to first stop any cluster that writes to the backup.
            self.wipe_serving_clusters();
        } else if text.contains("To keep this side") && self.random.random() {
            self.count("waiting sides kept", host);
            let history = |host: usize| self.hosts[host].volume.data.as_ref().map(|it| it.truth.history);
            let names = text.split("(of ").nth(1).and_then(|rest| rest.split(')').next()).unwrap_or_default();
            let others = names
                .split(", ")
                .filter_map(number_in)
                .map(|it| it % 100 % HOSTS)
                .filter(|it| history(*it) != history(host));
            for other in others.collect::<Vec<_>>() {
                self.mount(other, Volume::default());
            }
            if let Some(code) = words_after(text, "--resume=split-").first() {
                self.count("sides resumed", host);
                self.hosts[host].resume = u64::from_str_radix(code, 16).ok();
                self.stop(host);
            }
        } else {
            return false;
        }
        true
    }

    /// Stops every cluster that has a leader, by wiping its members. Merely stopping them would not last, because the
    /// simulation restarts stopped hosts.
    fn wipe_serving_clusters(&mut self) {
        for host in (0..HOSTS).filter(|it| self.leader_of(*it).is_some()).collect::<Vec<_>>() {
            self.mount(host, Volume::default());
        }
    }

    /// Keeps the side of a member that reports a split brain, and wipes all members of the other side.
    fn resolve_split_brain(&mut self) -> bool {
        let mut processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        let Some(other_host) =
            processes.find_map(|it| number_in(it.decider.volatile.split_brain.as_deref()?))
        else {
            return false;
        };
        self.count("split brains ended", other_host);
        let history = |host: usize| self.hosts[host].volume.data.as_ref().map(|it| it.truth.history);
        for host in (0..HOSTS).filter(|it| history(*it) == history(other_host % HOSTS)).collect::<Vec<_>>() {
            self.mount(host, Volume::default());
        }
        true
    }

    /// Wipes production hosts that serve an unrelated cluster. Clusters without a common member are not in conflict, so
    /// no message mentions them. The operator only sees that a host serves although the member list lacks it.
    fn reclaim_a_host(&mut self) -> bool {
        let (Some(leader), Some(own)) = (self.leader_of(0), self.running(0)) else { return false };
        let is_apart = |host: &usize| {
            self.leader_of(*host).is_some_and(|it| it != leader)
                && own.members.iter().all(|entry| entry.address != self.hosts[*host].address)
        };
        let apart: Vec<_> = (0..self.replicas).filter(is_apart).collect();
        for host in &apart {
            self.count("hosts of unrelated clusters emptied", *host);
            self.mount(*host, Volume::default());
        }
        !apart.is_empty()
    }

    fn wipe_one_cluster(&mut self, text: &str) -> bool {
        let Some(names) = text.split("and one with ").nth(1).and_then(|rest| rest.split('.').next()) else {
            return false;
        };
        for host in names.split(", ").filter_map(number_in) {
            self.mount(host % 100 % HOSTS, Volume::default());
        }
        true
    }

    fn give_up_data(&mut self, host: usize, text: &str) -> bool {
        // Phrases in a wait message that tell the operator to wipe the member. The last two are links to sections of
        // the manual that say so.
        let says_so = [
            "move its data aside",
            "this member with an empty data",
            "#keep-a-running-side",
            "#wrong-volume-or-address",
        ];
        let wiped = match words_after(text, " at http://").choose(&mut self.random) {
            _ if says_so.iter().any(|words| text.contains(words)) => host,
            _ if text.contains("its own volume, or an empty one") => number_in(text).expect("a name"),
            Some(url) if text.contains("If a member's data is lost") => {
                number_in(url).expect("a number") % HOSTS
            }
            _ => return self.wipe_one_cluster(text),
        };
        self.count("directories emptied", wiped);
        self.mount(wiped, Volume::default());
        // Restart the waiting member, because its `--initial-cluster` may list a host that a resize has dropped.
        self.stop(host);
        true
    }
}
