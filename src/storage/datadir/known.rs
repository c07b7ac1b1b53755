//! Stores the peer URLs and incarnations of the other members in `members.json`, a small file next to the WAL. If the
//! store is lost, startup fetches a snapshot from the last known URLs. An *incarnation* is the random ID of a data
//! directory, and reveals a member that returns with an empty one. The file is rarely written, and always replaced as a
//! whole. This module is thread-safe.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use super::{Error, Incarnation, initial_json, initial_members, replace_file};
use crate::base::ids::MemberId;
use crate::config::InitialMember;
use crate::storage::checksum;

pub(super) const FILE: &str = "members.json";
const FILE_NEW: &str = "members.json.new";

#[derive(Debug)]
pub struct KnownMembers {
    root: PathBuf,
    /// The contents of `members.json`, cached so that readers never wait for the disk.
    remembered: ArcSwap<Remembered>,
    /// Held while `members.json` is written. Peers connect at any time, and an older version of the file must not
    /// replace a newer one.
    writing: Mutex<()>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Remembered {
    /// `None` until the membership is stored for the first time.
    members: Option<Vec<InitialMember>>,
    incarnations: BTreeMap<MemberId, Incarnation>,
}

impl KnownMembers {
    /// Reads `members.json` from the directory that contains the identity file. A missing file counts as empty.
    ///
    /// # Errors
    /// `Io`, `Damaged`.
    pub fn of(root: &Path) -> Result<Self, Error> {
        let path = root.join(FILE);
        let name = || path.display().to_string();
        let remembered = match fs::read(&path) {
            Ok(text) => Remembered::decode(&text)
                .map_err(|detail| Error::Damaged { path: name(), detail: detail.to_owned() })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Remembered::default(),
            Err(source) => return Err(Error::Io { path: name(), source }),
        };
        let remembered = ArcSwap::from_pointee(remembered);
        Ok(Self { root: root.to_owned(), remembered, writing: Mutex::new(()) })
    }

    /// Returns the last stored membership of the cluster.
    pub fn members(&self) -> Option<Vec<InitialMember>> {
        self.remembered.load().members.clone()
    }

    /// Stores the membership of the cluster. It is durable when this returns.
    ///
    /// # Errors
    /// `Io`.
    pub fn set_members(&self, members: Vec<InitialMember>) -> Result<(), Error> {
        self.change(|remembered| remembered.members = Some(members))
    }

    /// Returns the members whose incarnation (data directory ID) is known, which proves that they have started.
    pub fn begun(&self) -> Vec<MemberId> {
        self.remembered.load().incarnations.keys().copied().collect()
    }

    /// Returns the member ID and the incarnation (data directory ID) of each member that has been in contact with this
    /// one.
    pub(crate) fn incarnations(&self) -> Vec<(u64, u64)> {
        self.remembered.load().incarnations.iter().map(|(id, incarnation)| (id.0, incarnation.0)).collect()
    }

    /// Returns whether `incarnation` is the data directory ID stored for `member`, or `None` if that member has never
    /// made contact.
    pub fn is_same(&self, member: MemberId, incarnation: Incarnation) -> Option<bool> {
        self.remembered.load().incarnations.get(&member).map(|known| *known == incarnation)
    }

    /// Returns whether `incarnation` is the data directory ID stored for `member`. At the first contact, stores it
    /// durably and returns `true`.
    ///
    /// # Errors
    /// `Io`. The caller must then ignore the member's messages.
    pub fn meet(&self, member: MemberId, incarnation: Incarnation) -> Result<bool, Error> {
        self.change(|remembered| {
            remembered.incarnations.entry(member).or_insert(incarnation);
        })?;
        Ok(self.is_same(member, incarnation) == Some(true))
    }

    /// Replaces the stored incarnation (data directory ID) of a member.
    pub(crate) fn replace_incarnation(
        &self,
        member: MemberId,
        incarnation: Incarnation,
    ) -> Result<(), Error> {
        self.change(|remembered| remembered.incarnations.extend([(member, incarnation)]))
    }

    fn change(&self, change: impl FnOnce(&mut Remembered)) -> Result<(), Error> {
        let _writing = self.writing.lock();
        let remembered = self.remembered.load();
        let mut changed = Remembered::clone(&remembered);
        change(&mut changed);
        if changed == **remembered {
            return Ok(());
        }
        let path = || self.root.join(FILE).display().to_string();
        replace_file(&self.root, FILE_NEW, FILE, &changed.encode())
            .map_err(|source| Error::Io { path: path(), source })?;
        self.remembered.store(Arc::new(changed));
        Ok(())
    }
}

impl Remembered {
    fn encode(&self) -> String {
        let incarnations: BTreeMap<String, String> = self
            .incarnations
            .iter()
            .map(|(member, incarnation)| (format!("{:016x}", member.0), format!("{:016x}", incarnation.0)))
            .collect();
        let (members, incarnations) =
            (self.members.as_deref().map(initial_json), serde_json::json!(incarnations));
        let members = members.unwrap_or_default();
        let checksum = checksum(&members, &incarnations);
        serde_json::json!({ "members": members, "births": incarnations, "checksum": checksum }).to_string()
    }

    fn decode(text: &[u8]) -> Result<Self, &'static str> {
        let value: serde_json::Value = serde_json::from_slice(text).map_err(|_source| "it is not JSON")?;
        let (members, incarnations) = (&value["members"], &value["births"]);
        if value["checksum"].as_str() != Some(&checksum(members, incarnations)) {
            return Err("its checksum is wrong");
        }
        let members = match members {
            serde_json::Value::Null => None,
            members => Some(initial_members(members).ok_or("its members are invalid")?),
        };
        let number = |text: &str| u64::from_str_radix(text, 16).ok();
        let incarnations = incarnations.as_object().ok_or("its incarnation numbers are invalid")?.iter();
        let incarnations = incarnations
            .map(|(member, incarnation)| {
                Some((MemberId(number(member)?), Incarnation(number(incarnation.as_str()?)?)))
            })
            .collect::<Option<_>>()
            .ok_or("its incarnation numbers are invalid")?;
        Ok(Self { members, incarnations })
    }
}

fn checksum(members: &serde_json::Value, incarnations: &serde_json::Value) -> String {
    format!("{:08x}", checksum::of(&[format!("{members}{incarnations}").as_bytes()]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64) -> InitialMember {
        let peer_urls = vec!["http://127.0.0.1:1".to_owned()];
        InitialMember { id: MemberId(id), name: "m".to_owned(), peer_urls }
    }

    #[test]
    fn known_members_survive_a_restart() {
        let dir = tempfile::tempdir().expect("a folder");
        let known = KnownMembers::of(dir.path()).expect("nothing is there");
        assert_eq!((known.members(), known.begun()), (None, vec![]));
        assert_eq!(known.is_same(MemberId(7), Incarnation(1)), None);
        assert!(known.meet(MemberId(7), Incarnation(1)).expect("noted"), "the first contact");
        known.set_members(vec![member(7), member(8)]).expect("noted");
        let again = KnownMembers::of(dir.path()).expect("the file is valid");
        assert_eq!(again.members(), Some(vec![member(7), member(8)]));
        assert!(again.meet(MemberId(7), Incarnation(1)).expect("known"));
        assert!(!again.meet(MemberId(7), Incarnation(2)).expect("known"), "it has lost its data");
        assert_eq!(again.is_same(MemberId(7), Incarnation(1)), Some(true), "the first incarnation stays");
        assert_eq!(again.begun(), [MemberId(7)]);
    }

    #[test]
    fn readers_do_not_wait_for_the_disk() {
        let dir = tempfile::tempdir().expect("a folder");
        let known = Arc::new(KnownMembers::of(dir.path()).expect("nothing is there"));
        known.meet(MemberId(7), Incarnation(1)).expect("noted");
        known.set_members(vec![member(7)]).expect("noted");
        // Simulate a slow write of `members.json` by holding its lock. Readers must not block on it.
        let writing = known.writing.lock();
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let reader = known.clone();
        let reading = std::thread::spawn(move || {
            let read = (reader.is_same(MemberId(7), Incarnation(1)), reader.begun(), reader.members());
            sender.send(read).expect("the test waits for the answer");
        });
        let read = receiver.recv_timeout(std::time::Duration::from_secs(10));
        assert_eq!(read, Ok((Some(true), vec![MemberId(7)], Some(vec![member(7)]))));
        drop(writing);
        reading.join().expect("the reader has ended");
    }

    #[test]
    fn a_changed_byte_is_damage() {
        let dir = tempfile::tempdir().expect("a folder");
        let known = KnownMembers::of(dir.path()).expect("nothing is there");
        known.meet(MemberId(7), Incarnation(0x1234)).expect("noted");
        let path = dir.path().join(FILE);
        let text = fs::read_to_string(&path).expect("it was written");
        fs::write(&path, text.replace("1234", "1235")).expect("written");
        assert!(matches!(KnownMembers::of(dir.path()), Err(Error::Damaged { .. })));
    }
}
