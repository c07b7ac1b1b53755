//! The log of a timeline: numbered segments, each with the digest of the one before it. A run is a series of segments
//! that lack no entry between them. Between two runs is a gap.
//!
//! `SegmentHeader` is the `about` in the head of a segment, as JSON with the names of its fields. Objects of 0.2.0 lack
//! `author`, `entries_in` and `times`, and `origin` is optional. The content is a series of entries, as in `records`. A
//! segment without entries says that the cluster still had the state of `end` at its `time`.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::object::{self, StoredObject};
use super::records::{self, RestorePoint};
use super::{Archive, Error, SegmentTimes, TimelineOrigin, names};

/// A restore passes at most this many lost segments in a row, if they had no entries. That is more than an idle day.
pub(super) const MAX_HOLE: u64 = 2048;

/// The readable head of a segment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SegmentHeader {
    /// The id of the cluster, in hex.
    pub cluster: String,
    /// The number of the first segment of its run.
    pub run: u64,
    /// The digest of the segment before it. `None` for the first one of a timeline.
    pub previous: Option<String>,
    pub end: RestorePoint,
    /// The size of the entries in this segment and all before it.
    pub log_bytes: u64,
    pub author: Option<SegmentAuthor>,
    /// For a segment without entries: the number of the newest one that may have some.
    pub entries_in: Option<u64>,
    #[serde(default)]
    pub times: SegmentTimes,
    pub origin: Option<TimelineOrigin>,
}

/// The member that wrote a segment. Clusters with the same flags have the same ids, but each data directory draws its
/// own incarnation number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SegmentAuthor {
    pub member: u64,
    pub incarnation: u64,
}

/// A segment without its entries.
#[derive(Clone, Debug)]
pub(crate) struct Segment {
    pub timeline: u64,
    pub number: u64,
    pub digest: String,
    /// The id of its key.
    pub key: Option<String>,
    /// The size of its entries.
    pub bytes: u64,
    pub header: SegmentHeader,
}

impl Segment {
    pub fn name(&self) -> String {
        names::segment(self.timeline, self.number)
    }

    pub fn cluster(&self) -> Option<u64> {
        u64::from_str_radix(&self.header.cluster, 16).ok()
    }

    /// Whether entries may be missing before it.
    pub fn starts_run(&self) -> bool {
        self.header.run == self.number
    }

    /// Whether no entry lies between this segment and an earlier one with this `run` and these `log_bytes`.
    pub(super) fn follows_without_gap(&self, run: u64, log_bytes: u64) -> bool {
        self.header.run == run && log_bytes.checked_add(self.bytes) == Some(self.header.log_bytes)
    }

    fn of(timeline: u64, number: u64, object: &StoredObject<SegmentHeader>) -> Self {
        let key = object.key().map(str::to_owned);
        Self {
            timeline,
            number,
            digest: object.digest.clone(),
            key,
            bytes: object.content_bytes(),
            header: object.about().clone(),
        }
    }
}

/// A segment as it was downloaded. Its entries can be read without a second download.
pub(crate) struct FetchedSegment {
    pub segment: Segment,
    object: StoredObject<SegmentHeader>,
}

impl FetchedSegment {
    fn parse(timeline: u64, number: u64, bytes: Bytes) -> Result<Self, Error> {
        let object = StoredObject::parse(&names::segment(timeline, number), bytes)?;
        Ok(Self { segment: Segment::of(timeline, number, &object), object })
    }
}

impl Archive {
    /// Creates a segment. Its entries are these pieces together.
    ///
    /// # Errors
    /// `Exists`; errors of the target.
    pub fn append(
        &self,
        (timeline, number): (u64, u64),
        header: SegmentHeader,
        chunks: Vec<Bytes>,
    ) -> Result<Segment, Error> {
        let name = names::segment(timeline, number);
        let (object, digest) =
            object::seal(&name, &header, &chunks.iter().map(Bytes::as_ref).collect::<Vec<_>>(), &self.keys);
        let bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        // While a slow target holds this call, the pieces would keep entries in memory that the buffer has dropped.
        drop(chunks);
        self.target.create(&name, object)?;
        Ok(Segment { timeline, number, digest, key: self.key_id().map(str::to_owned), bytes, header })
    }

    pub fn has_segment(&self, timeline: u64, number: u64) -> Result<bool, Error> {
        self.target.exists(&names::segment(timeline, number))
    }

    /// The number of the newest segment.
    pub fn last_segment(&self, timeline: u64) -> Result<Option<u64>, Error> {
        for group in self.list_numbers(&names::change_log_dir(timeline))?.into_iter().rev() {
            if let Some(last) = self.list_numbers(&names::group(timeline, group))?.pop() {
                return Ok(Some(last));
            }
        }
        Ok(None)
    }

    /// The numbers of all segments from `first` on, in ascending order.
    pub fn segments_from(&self, timeline: u64, first: u64) -> Result<Vec<u64>, Error> {
        let mut numbers = Vec::new();
        for group in self.list_numbers(&names::change_log_dir(timeline))? {
            if group >= names::group_of(first) {
                numbers.extend(self.list_numbers(&names::group(timeline, group))?);
            }
        }
        numbers.retain(|number| *number >= first);
        Ok(numbers)
    }

    /// Needs no key.
    pub fn segment(&self, timeline: u64, number: u64) -> Result<Segment, Error> {
        Ok(self.fetch_segment(timeline, number)?.segment)
    }

    pub fn fetch_segment(&self, timeline: u64, number: u64) -> Result<FetchedSegment, Error> {
        FetchedSegment::parse(timeline, number, self.target.get(&names::segment(timeline, number))?)
    }

    /// Decrypts and decompresses the entries of a segment.
    pub fn unpack(&self, fetched: FetchedSegment) -> Result<(Segment, Vec<(RestorePoint, Bytes)>), Error> {
        let FetchedSegment { segment, object } = fetched;
        let (mut content, mut entries) = (object.content(&self.keys)?, Vec::new());
        while !content.is_empty() {
            entries.push(
                records::take_entry(&mut content)
                    .map_err(|reason| Error::damaged(&segment.name(), reason))?,
            );
        }
        Ok((segment, entries))
    }

    /// These segments in order, each with its entries.
    pub fn read_segments<'a>(
        &'a self,
        timeline: u64,
        numbers: impl Iterator<Item = u64> + Clone + 'a,
    ) -> impl Iterator<Item = Result<(Segment, Vec<(RestorePoint, Bytes)>), Error>> {
        let names = numbers.clone().map(move |number| names::segment(timeline, number));
        let objects = self.target.get_each(Box::new(names));
        numbers
            .zip(objects)
            .map(move |(number, bytes)| self.unpack(FetchedSegment::parse(timeline, number, bytes?)?))
    }
}
