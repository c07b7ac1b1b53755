//! Compares every kind of key space read with the naive model.

use std::ops::ControlFlow;

use prost::Message;
use rand::RngExt;

use crate::base::ids::{FullRevision, Revision};
use crate::state::mvcc::{
    Change, ChangeKind, Error, KeyRange, RangeCursor, RangeOutput, RangeResult, Reader, Snapshot, TxnPath,
};
use crate::tests::model::naive::{Event, NaiveModel, Pin, ReadError, in_range, to_pair};
use crate::tests::model::operations::OpGenerator;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::response_op::Response;
use crate::wire::{EncodedKeyValue, KeyValue, PREFIX_BYTES, Reply};

/// An MVCC snapshot that stays open while writes continue, with the revisions that it must keep seeing.
pub struct HeldSnapshot {
    snapshot: Snapshot,
    pin: Pin,
}

/// A range that is read in chunks while writes continue.
pub struct RangeStream {
    cursor: RangeCursor,
    at: i64,
    limit: i64,
    expected: RangeResult,
    received: Vec<EncodedKeyValue>,
}

fn read_error(error: &Error) -> ReadError {
    match error {
        Error::Compacted => ReadError::Compacted,
        Error::FutureRevision => ReadError::Future,
        other => panic!("unexpected error: {other}"),
    }
}

/// Asserts that a read's result matches the naive model. A compaction may make the read fail if `may_be_compacted` is
/// set, but must never change its result.
fn compare<T: PartialEq + std::fmt::Debug>(
    found: Result<T, Error>,
    expected: Result<T, ReadError>,
    may_be_compacted: bool,
    context: &dyn Fn() -> String,
) {
    match found {
        Err(Error::Compacted) if may_be_compacted => {}
        found => assert_eq!(found.map_err(|error| read_error(&error)), expected, "{}", context()),
    }
}

fn decoded<M: Message + Default>(output: RangeOutput) -> M {
    let framed = match output {
        RangeOutput::Complete(Reply::Whole(message)) => vec![message],
        RangeOutput::Complete(Reply::Streamed(mut message)) => {
            std::iter::from_fn(|| message.next_chunk()).collect()
        }
        RangeOutput::Lazy(..) => panic!("a small store is read at once"),
    };
    M::decode(&framed.concat()[PREFIX_BYTES..]).expect("the response is valid")
}

fn to_result(response: pb::RangeResponse) -> RangeResult {
    let revision = Revision(response.header.map_or(0, |header| header.revision));
    RangeResult { revision, count: response.count, more: response.more, pairs: response.kvs }
}

impl HeldSnapshot {
    pub fn new(reader: &Reader, naive: &NaiveModel) -> Self {
        Self::at(reader, naive.pin())
    }

    pub fn at(reader: &Reader, pin: Pin) -> Self {
        let held = Self { snapshot: reader.snapshot(), pin };
        assert_eq!(held.snapshot.revision().0, held.pin.revision);
        assert_eq!(held.snapshot.compacted().0, held.pin.compacted);
        held
    }

    fn is_compacted(&self, naive: &NaiveModel, requested: i64) -> bool {
        self.pin.resolve(requested).is_ok_and(|at| at < naive.compacted)
    }

    /// Checks each kind of read against the naive model, with random arguments.
    pub fn check(&self, naive: &NaiveModel, ops: &mut OpGenerator) {
        let requests: Vec<_> = (0..4).map(|_| ops.range(naive)).collect();
        requests.iter().for_each(|request| self.check_range(naive, request));
        self.check_txn(naive, requests);
        let at = ops.revision(naive);
        self.check_hash(naive, at);
        self.check_changes(naive, ops);
        self.check_selected_changes(naive, ops);
        self.check_previous(naive, ops);
    }

    pub fn check_range(&self, naive: &NaiveModel, request: &pb::RangeRequest) {
        let found = self.snapshot.range(request);
        if let Ok(result) = &found
            && request.revision <= 0
            && !request.count_only
        {
            assert!(self.snapshot.estimate(request) >= result.pairs.len() as u64, "{request:?}");
        }
        let may_be_compacted = self.is_compacted(naive, request.revision);
        let response = self
            .snapshot
            .respond(request, &pb::ResponseHeader::default(), &mut |_| true)
            .map(decoded)
            .map(to_result);
        compare(response, naive.range(self.pin, request), may_be_compacted, &|| {
            format!("{:?}, encoded response: {request:?}", self.pin)
        });
        compare(found, naive.range(self.pin, request), may_be_compacted, &|| {
            format!("{:?}: {request:?}", self.pin)
        });
    }

    /// Checks a transaction that reads all `requests` with a valid revision. This covers overlapping ranges, which need
    /// the same key-value pairs.
    fn check_txn(&self, naive: &NaiveModel, mut requests: Vec<pb::RangeRequest>) {
        requests.retain(|request| request.revision >= 0 && self.pin.resolve(request.revision).is_ok());
        let may_be_compacted = requests.iter().any(|request| self.is_compacted(naive, request.revision));
        let expected: Result<Vec<_>, _> =
            requests.iter().map(|request| naive.range(self.pin, request)).collect();
        let operation = |range| pb::RequestOp { request: Some(Request::RequestRange(range)) };
        let txn =
            pb::TxnRequest { success: requests.into_iter().map(operation).collect(), ..Default::default() };
        let path = TxnPath::choose(&self.snapshot, &txn).expect("no compare reads the store");
        let result = |operation: pb::ResponseOp| match operation.response {
            Some(Response::ResponseRange(range)) => to_result(range),
            other => panic!("not a range: {other:?}"),
        };
        let found = self
            .snapshot
            .respond_to_txn(&path, &pb::ResponseHeader::default(), &mut |_| true, &|_| false)
            .map(decoded);
        let found = found.map(|txn: pb::TxnResponse| txn.responses.into_iter().map(result).collect());
        compare(found, expected, may_be_compacted, &|| format!("{:?}: {txn:?}", self.pin));
    }

    pub fn check_hash(&self, naive: &NaiveModel, at: i64) {
        let found = self.snapshot.hash_kv(at);
        if let Ok(hash) = &found {
            assert_eq!(hash.compacted.0, self.pin.compacted);
            // A negative revision hashes no changes, and is returned unchanged in the result.
            assert_eq!(Ok(hash.revision.0), if at < 0 { Ok(at) } else { self.pin.resolve(at) });
        }
        // A compaction after this snapshot was taken may have removed changes that the hash needs.
        let may_be_compacted = naive.compacted > self.pin.compacted;
        let (found, expected) = (found.map(|hash| hash.hash), naive.hash(self.pin, at));
        compare(found, expected, may_be_compacted, &|| format!("{:?}: hash at {at}", self.pin));
    }

    fn check_changes(&self, naive: &NaiveModel, ops: &mut OpGenerator) {
        let first = naive.compacted.max(1);
        let from = ops.random.random_range(first - 1..=naive.revision() + 1);
        let through = ops.random.random_range(first - 1..=naive.revision() + 1);
        let limit = ops.random.random_range(1..40);
        let mut found = Vec::new();
        let done = self.snapshot.changes(Revision(from), Revision(through), &mut |change| {
            found.push(change);
            if found.len() >= limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let context = || format!("{:?}: changes {from}..={through}, limit {limit}", self.pin);
        let done = match done {
            Ok(done) => done.0,
            Err(Error::Compacted) if from < naive.compacted => return,
            Err(error) => {
                assert_eq!(
                    naive.events_in(self.pin, from, through).err(),
                    Some(read_error(&error)),
                    "{}",
                    context()
                );
                return;
            }
        };
        // The read of the change history must have returned all changes through revision `done`, without splitting a
        // revision.
        let expected =
            naive.events_in(self.pin, from, done).unwrap_or_else(|why| panic!("{why:?}, {}", context()));
        let mut found_revisions = found.iter().map(|change| (change.at.main.0, change.at.sub)).peekable();
        let is_found = |event: &&Event| {
            // A change that was superseded within the compacted revision is optional, because the compaction may or may
            // not have removed it yet.
            let may_be_gone = event.revision <= naive.compacted && naive.is_superseded(event);
            found_revisions.next_if_eq(&event.id()).is_some() || !may_be_gone
        };
        let expected: Vec<Change> = expected.into_iter().filter(is_found).map(to_change).collect();
        assert_eq!(found, expected, "{}", context());
        if found.len() < limit {
            assert_eq!(done, through.min(self.pin.revision), "{}", context());
        } else if from <= through {
            let before_last = found.iter().filter(|change| change.at.main.0 < done).count();
            assert!(before_last < limit, "the read continued after its limit: {}", context());
        }
    }

    /// Checks that the index selects exactly those changes of a scan that are in some random key ranges.
    fn check_selected_changes(&self, naive: &NaiveModel, ops: &mut OpGenerator) {
        let first = naive.compacted.max(1);
        let from = Revision(ops.random.random_range(first - 1..=first + 3));
        let through = Revision(ops.random.random_range(first - 1..=naive.revision() + 1));
        let bounds: Vec<_> = (0..ops.random.random_range(1..4)).map(|_| ops.range_of_keys()).collect();
        let ranges: Vec<_> = bounds.iter().map(|(key, range_end)| KeyRange::new(key, range_end)).collect();
        let limits = [(); 2].map(|()| ops.random.random_range(1..12));
        let Some(selected) = self.snapshot.select_changes(ranges.iter(), from..=through, 1000, limits[0])
        else {
            return;
        };
        let (mut found, mut expected) = (Vec::new(), Vec::new());
        let done = selected.read(&mut |change| {
            found.push(change);
            if found.len() >= limits[1] { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let context = format!("{:?}: {ranges:?} in {from}..={through}, limits {limits:?}", self.pin);
        let done = match done {
            Err(Error::Compacted) if from.0 <= naive.compacted && naive.compacted > self.pin.compacted => {
                return;
            }
            Err(Error::Compacted) if from.0 < self.pin.compacted => return,
            done => done.expect(&context),
        };
        let scanned = self.snapshot.changes(from, done, &mut |change| {
            let is_selected = bounds.iter().any(|(key, range_end)| in_range(&change.key, key, range_end));
            expected.extend(is_selected.then_some(change));
            ControlFlow::Continue(())
        });
        assert_eq!((done, &found), (scanned.expect(&context), &expected), "{context}");
        let is_limited = limits.iter().any(|limit| found.len() >= *limit);
        assert!(is_limited || done == through.min(self.snapshot.revision()), "{context}");
    }

    /// Checks the previous key-value pair of a random change. It may be missing if a compaction has removed it.
    fn check_previous(&self, naive: &NaiveModel, ops: &mut OpGenerator) {
        let visible = naive.events.iter().filter(|event| event.revision <= self.pin.revision).count();
        if visible == 0 {
            return;
        }
        let event = &naive.events[ops.random.random_range(0..visible)];
        let found =
            self.snapshot.previous(&event.key, Revision(event.revision)).expect("the previous pair is read");
        let before = naive.at(event.revision - 1).get(&event.key);
        let expected = before.map(|row| to_pair(&event.key, row));
        if found.is_none() && event.revision <= naive.compacted {
            return;
        }
        assert_eq!(found, expected, "{:?}: the previous pair of {event:?}", self.pin);
    }

    /// Opens a cursor on a random range. Returns `None` if the revision is unreadable, after checking that the naive
    /// model agrees.
    pub fn stream(&self, naive: &NaiveModel, ops: &mut OpGenerator) -> Option<RangeStream> {
        let (key, range_end) = ops.range_of_keys();
        let limit = [0, 0, 3, 50][ops.random.random_range(0..4)];
        let keys_only = ops.random.random_ratio(1, 4);
        let revision = ops.revision(naive);
        let request = pb::RangeRequest { key, range_end, limit, keys_only, revision, ..Default::default() };
        let expected = naive.range(self.pin, &request);
        match self.snapshot.cursor(request) {
            Ok(cursor) => {
                let at = self.pin.resolve(revision).expect("the revision is readable");
                let expected = expected.expect("the revision is readable");
                Some(RangeStream { cursor, at, limit, expected, received: Vec::new() })
            }
            Err(error) => {
                assert_eq!(expected.err(), Some(read_error(&error)));
                None
            }
        }
    }
}

impl RangeStream {
    /// Reads and checks the next key-value pairs. Returns `false` at the end of the range, or if a compaction has
    /// interrupted the read.
    pub fn read(&mut self, naive: &NaiveModel, ops: &mut OpGenerator) -> bool {
        let done = self.cursor.is_done();
        let wanted = ops.random.random_range(0..8);
        let max_bytes = ops.random.random_range(1..300);
        match self.cursor.next(wanted, max_bytes) {
            Ok(pairs) => {
                assert!(
                    pairs.len() <= wanted && (!done || pairs.is_empty()),
                    "{} pairs, expected at most {wanted}",
                    pairs.len()
                );
                self.received.extend(pairs);
            }
            Err(error) => {
                assert_eq!(read_error(&error), ReadError::Compacted);
                assert!(self.at < naive.compacted, "revision {} is refused but not compacted", self.at);
                return false;
            }
        }
        assert!(self.expected.pairs.starts_with(&self.received), "revision {}: unexpected pairs", self.at);
        if !done {
            return true;
        }
        let merged = crate::state::mvcc::RangeResult {
            pairs: std::mem::take(&mut self.received),
            ..self.cursor.summary(self.limit)
        };
        assert_eq!(merged, self.expected, "revision {}", self.at);
        false
    }
}

/// Converts an event of the naive model to the `Change` that the key space reports to watchers.
fn to_change(event: &Event) -> Change {
    let at = FullRevision::new(event.revision, event.sub);
    let key = event.key.clone();
    match &event.row {
        Some(row) => {
            Change { at, kind: ChangeKind::Put, pair: to_pair(&key, row), key, created: row.version == 1 }
        }
        None => {
            let pair = KeyValue { key: key.clone(), mod_revision: event.revision, ..KeyValue::default() };
            Change { at, kind: ChangeKind::Delete, key, pair: (&pair).into(), created: false }
        }
    }
}
