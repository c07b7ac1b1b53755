//! An in-memory backup target that checks every change: a cluster may only modify its own timelines, must never stop
//! encrypting them, and must never prune a restore point within the retention period.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::world::{RETENTION, SECOND};
use crate::backup::{Error, ObjectDefect, ObjectIter, ObjectTarget};

#[derive(Default)]
pub(super) struct SimBucket {
    /// The simulation's true time in microseconds since 1970, without any member's clock error.
    pub now: i64,
    pub objects: BTreeMap<String, Bytes>,
    pub timelines: BTreeMap<u64, SimTimeline>,
}

pub(super) struct SimTimeline {
    pub cluster: usize,
    /// The true time at which each segment was written, by segment number.
    written: BTreeMap<u64, i64>,
}

/// The connection from one member, or from a restore, to the simulated bucket.
pub(super) struct SimLink {
    bucket: Arc<Mutex<SimBucket>>,
    cluster: usize,
    pub faults: Mutex<LinkFaults>,
}

pub(super) struct LinkFaults {
    random: SmallRng,
    /// The probability of losing a request, and separately of losing its response.
    pub loss: f64,
    /// If set, the member crashes after this many more requests, and no later request reaches the bucket.
    pub requests_left: Option<u32>,
}

/// Parses an object name into its timeline, its kind ("log" or "base") and its segment number.
fn parse(name: &str) -> Option<(u64, &str, u64)> {
    let parts: Vec<&str> = name.strip_prefix("timeline-")?.split('/').collect();
    let number = parts.get(if *parts.get(1)? == "log" { 3 } else { 2 })?;
    Some((parts[0].parse().ok()?, parts[1], number.parse().ok()?))
}

/// Checks whether an object is encrypted. A damaged object has no header, and counts as unencrypted.
fn is_encrypted(content: &[u8]) -> bool {
    let header = content.split(|byte| *byte == b'\n').nth(1);
    header.is_some_and(|header| !String::from_utf8_lossy(header).contains("\"encryption\":null"))
}

impl SimBucket {
    /// Returns the numbers of a cluster's timelines, oldest first.
    pub fn timelines_of(&self, cluster: usize) -> Vec<u64> {
        self.timelines
            .iter()
            .filter(|(_, timeline)| timeline.cluster == cluster)
            .map(|(number, _)| *number)
            .collect()
    }

    /// Returns the segment numbers of a timeline's complete full backups.
    pub fn full_backups(&self, timeline: u64) -> Vec<u64> {
        let manifests =
            self.objects.keys().filter(|name| name.ends_with("/manifest")).filter_map(|name| parse(name));
        manifests.filter(|(owner, _, _)| *owner == timeline).map(|(_, _, number)| number).collect()
    }

    fn check_creation(&mut self, cluster: usize, name: &str, content: &[u8]) {
        let Some((number, kind, segment)) = parse(name) else { return };
        let new = || SimTimeline { cluster, written: BTreeMap::new() };
        let timeline = self.timelines.entry(number).or_insert_with(new);
        assert_eq!(timeline.cluster, cluster, "another cluster writes {name}");
        if kind == "log" {
            // Require encryption only while an encrypted segment or manifest exists. If all of them were destroyed, no
            // member can know that the timeline was encrypted.
            let prefix = format!("timeline-{number}/");
            let is_evidence = |name: &str| {
                name.starts_with(&prefix) && (name.contains("/log/") || name.ends_with("/manifest"))
            };
            let was_encrypted =
                || self.objects.iter().any(|(name, content)| is_evidence(name) && is_encrypted(content));
            assert!(is_encrypted(content) || !was_encrypted(), "{name} is not encrypted");
            timeline.written.entry(segment).or_insert(self.now);
        }
    }

    fn check_removal(&self, cluster: usize, name: &str) {
        let Some((number, kind, segment)) = parse(name) else { return };
        let timeline = &self.timelines[&number];
        assert_eq!(timeline.cluster, cluster, "another cluster removes {name}");
        if kind == "log" || name.ends_with("/manifest") {
            let is_old = |full_backup: &u64| {
                timeline.written[full_backup] <= self.now - RETENTION.as_secs().cast_signed() * SECOND
            };
            let is_replaced = self
                .full_backups(number)
                .iter()
                .any(|full_backup| *full_backup > segment && is_old(full_backup));
            assert!(is_replaced, "{name} is removed too early");
        }
    }
}

impl SimLink {
    pub fn new(bucket: Arc<Mutex<SimBucket>>, cluster: usize, seed: u64) -> Self {
        let faults = LinkFaults { random: SmallRng::seed_from_u64(seed), loss: 0.0, requests_left: None };
        Self { bucket, cluster, faults: Mutex::new(faults) }
    }

    fn request<T>(&self, work: impl FnOnce(&mut SimBucket) -> Result<T, Error>) -> Result<T, Error> {
        let LinkFaults { random, loss, requests_left } = &mut *self.faults.lock();
        if *requests_left == Some(0) || random.random_bool(*loss) {
            return Err(Error::S3("the request is lost".to_owned()));
        }
        *requests_left = requests_left.map(|left| left - 1);
        let done = work(&mut self.bucket.lock());
        if random.random_bool(*loss) { Err(Error::S3("the response is lost".to_owned())) } else { done }
    }
}

impl ObjectTarget for SimLink {
    fn create(&self, name: &str, content: Bytes) -> Result<(), Error> {
        self.request(|bucket| {
            if bucket.objects.contains_key(name) {
                return Err(Error::Exists(name.to_owned()));
            }
            bucket.check_creation(self.cluster, name, &content);
            bucket.objects.insert(name.to_owned(), content);
            Ok(())
        })
    }

    fn get(&self, name: &str) -> Result<Bytes, Error> {
        let missing = || Error::Unusable { name: name.to_owned(), defect: ObjectDefect::Missing };
        self.request(|bucket| bucket.objects.get(name).cloned().ok_or_else(missing))
    }

    fn get_each<'a>(&'a self, names: Box<dyn Iterator<Item = String> + 'a>) -> ObjectIter<'a> {
        Box::new(names.map(|name| self.get(&name)))
    }

    fn is_directory(&self) -> bool {
        false
    }

    /// Skips the pause before a retry, because the backup's maintenance jobs take no simulated time.
    fn pause(&self, _time: std::time::Duration) {}

    fn exists(&self, name: &str) -> Result<bool, Error> {
        self.request(|bucket| Ok(bucket.objects.contains_key(name)))
    }

    fn children(&self, name: &str) -> Result<Vec<String>, Error> {
        let directory = if name.is_empty() { String::new() } else { format!("{name}/") };
        self.request(|bucket| {
            let (mut children, mut from) = (Vec::new(), directory.clone());
            while let Some(rest) =
                bucket.objects.range(from..).next().and_then(|(name, _)| name.strip_prefix(&directory))
            {
                let (child, is_directory) =
                    rest.split_once('/').map_or((rest, false), |(child, _)| (child, true));
                // Skip to the next child. `0` is the character after `/`, so this skips all objects within a
                // subdirectory.
                from = format!("{directory}{child}{}", if is_directory { '0' } else { '\0' });
                children.push(child.to_owned());
            }
            Ok(children)
        })
    }

    fn remove(&self, name: &str, children: &[String]) -> Result<(), Error> {
        children.iter().map(|child| format!("{name}/{child}")).try_for_each(|name| {
            self.request(|bucket| {
                if bucket.objects.contains_key(&name) {
                    bucket.check_removal(self.cluster, &name);
                }
                bucket.objects.remove(&name);
                Ok(())
            })
        })
    }
}
