//! Encodes the response to a range, or to a transaction of ranges. The index provides the location and length of each
//! pair, so the response is first encoded with *gaps* where the pairs belong. A single stream of pairs then fills the
//! gaps, either immediately or, for a large response, while it is being sent.

use std::time::Instant;

use prost::Message;

use super::history::PairLocation;
use super::lazy_pairs::{LazyPairs, MAX_LOADED_BYTES, UnreadPairs};
use super::range::RangeSelection;
use super::read::Snapshot;
use super::{CompactionPin, Error, RangeResult, TxnPath};
use crate::base::budget::SMALL_BYTES;
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::response_op::Response;
use crate::wire::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader, ResponseOp, TxnResponse};
use crate::wire::{
    LONG_BYTES, OutgoingMessage, PREFIX_BYTES, PairFields, Reply, checked_len, field_len, put_prefix,
};

/// An encoded response.
pub enum RangeOutput {
    /// All pairs have been read.
    Complete(Reply),
    /// The message still has gaps for its pairs, which are read while it is being sent.
    Lazy(OutgoingMessage, Box<LazyPairs>),
}

/// A callback that decides whether the given number of bytes of pairs may be loaded at once. If not, they are read
/// while the response is being sent.
pub(crate) type MayLoad<'a> = &'a mut dyn FnMut(usize) -> bool;

/// The space left for unread pairs in a transaction's response: one gap per range, and the pairs that fill the gaps.
#[derive(Default)]
pub(super) struct TxnGaps {
    gaps: Vec<usize>,
    unread: UnreadPairs,
}

impl TxnGaps {
    /// Returns the response to the transaction's next range, and records which of its key-value pairs must still be
    /// read.
    pub fn select(&mut self, snapshot: &Snapshot, request: &RangeRequest) -> Result<RangeResponse, Error> {
        // As in etcd, the headers of the responses inside a transaction have only the revision.
        let (response, unread) =
            snapshot.select(request, &ResponseHeader::default(), &mut |bytes| bytes <= SMALL_BYTES)?;
        self.gaps.push(unread.bytes);
        // Check the response against gRPC's size limit after each range, to fail before the pair locations of later
        // ranges waste memory.
        checked_len(self.unread.bytes + unread.bytes)?;
        self.unread.append(unread);
        Ok(response)
    }

    /// Records that the transaction's next range response already has all of its key-value pairs.
    pub fn skip(&mut self) {
        self.gaps.push(0);
    }

    /// Encodes the response, with pairs from `snapshot`. If the pairs are read later, `pin` must protect them from
    /// compaction until the time passed to it.
    pub fn encode(
        self,
        response: TxnResponse,
        snapshot: &Snapshot,
        may_load: MayLoad<'_>,
        pin: impl FnOnce(Instant) -> Result<CompactionPin, Error>,
    ) -> Result<RangeOutput, Error> {
        if self.unread.locations.is_empty() {
            return Ok(RangeOutput::Complete(Reply::txn(response)?));
        }
        let load_now = self.unread.bytes <= MAX_LOADED_BYTES && may_load(self.unread.bytes);
        snapshot.fill_gaps(OutgoingMessage::txn(response, &self.gaps)?, self.unread, load_now, pin)
    }
}

impl Snapshot {
    /// Executes a range and returns the encoded response, using `header` with the revision filled in. Pairs are loaded
    /// immediately only if `may_load` allows it.
    ///
    /// # Errors
    /// The errors of `range`, and `TooLong`. Also `Compacted` if a newer compaction was published.
    pub fn respond(
        &self,
        request: &RangeRequest,
        header: &ResponseHeader,
        may_load: MayLoad<'_>,
    ) -> Result<RangeOutput, Error> {
        let (response, unread) = self.select(request, header, may_load)?;
        if unread.locations.is_empty() {
            return Ok(RangeOutput::Complete(Reply::range(response)?));
        }
        let load_now = unread.bytes <= MAX_LOADED_BYTES && may_load(unread.bytes);
        if unread.bytes > LONG_BYTES || !load_now {
            let message = OutgoingMessage::range(response, unread.bytes)?;
            return self.fill_gaps(message, unread, load_now, |until| self.pin(until));
        }
        let mut fields = in_one_buffer(response, &unread);
        self.source().fill(&unread.locations, &mut fields)?;
        Ok(RangeOutput::Complete(Reply::Whole(fields.into_buffers().next().unwrap_or_default())))
    }

    /// Returns the encoded response to a `keys_only` range, including each key's lease.
    pub(crate) fn respond_with_leases(
        &self,
        request: &RangeRequest,
        header: &ResponseHeader,
    ) -> Result<RangeOutput, Error> {
        let (mut response, _) = self.select(request, header, &mut |_| true)?;
        self.add_leases(&mut response.kvs)?;
        Ok(RangeOutput::Complete(Reply::range(response)?))
    }

    /// Returns the encoded response to a transaction that has only ranges. `path` gives the branches to take, and must
    /// come from evaluating the compares on this snapshot. Pairs are loaded immediately only if `may_load` allows it.
    /// `needs_leases` selects the `keys_only` ranges that must include leases.
    ///
    /// # Errors
    /// `Compacted`, `FutureRevision`, `TooLong`, a storage error.
    pub(crate) fn respond_to_txn(
        &self,
        path: &TxnPath<'_>,
        header: &ResponseHeader,
        may_load: MayLoad<'_>,
        needs_leases: &dyn Fn(&RangeRequest) -> bool,
    ) -> Result<RangeOutput, Error> {
        path.check_ranges(self)?;
        let (mut responses, mut gaps) = (Vec::new(), TxnGaps::default());
        for (operation, _) in &path.operations {
            let Some(Request::RequestRange(request)) = &operation.request else {
                unreachable!("a read-only transaction has only ranges");
            };
            let mut response = gaps.select(self, request)?;
            if needs_leases(request) {
                self.add_leases(&mut response.kvs)?;
            }
            responses.push(ResponseOp { response: Some(Response::ResponseRange(response)) });
        }
        let header = Some(ResponseHeader { revision: self.revision().0, ..*header });
        let response = TxnResponse { header, succeeded: path.succeeded, responses };
        gaps.encode(response, self, may_load, |until| self.pin(until))
    }

    /// Returns the response to a range, and the locations of the key-value pairs that must still be read for it. The
    /// response has either all of its pairs or none.
    fn select(
        &self,
        request: &RangeRequest,
        header: &ResponseHeader,
        may_load: MayLoad<'_>,
    ) -> Result<(RangeResponse, UnreadPairs), Error> {
        let source = self.source();
        let RangeSelection { result, locations } = source.find(request)?;
        let RangeResult { revision, count, more, pairs: kvs } = result;
        let header = Some(ResponseHeader { revision: revision.0, ..*header });
        let mut response = RangeResponse { header, kvs, more, count };
        let (mut bytes, mut have_lengths) = (0, true);
        for location in &locations {
            bytes += field_len(location.length());
            have_lengths &= location.has_length();
        }
        // Read the pairs now if a length is unknown, since no gap could be reserved, or if there is only one pair,
        // which is cheaper without a gap.
        if !have_lengths || (locations.len() == 1 && bytes <= MAX_LOADED_BYTES && may_load(bytes)) {
            response.kvs = source.encoded(&locations)?;
            return Ok((response, UnreadPairs::default()));
        }
        Ok((response, UnreadPairs::for_range(locations, bytes)))
    }

    fn fill_gaps(
        &self,
        mut message: OutgoingMessage,
        unread: UnreadPairs,
        load_now: bool,
        pin: impl FnOnce(Instant) -> Result<CompactionPin, Error>,
    ) -> Result<RangeOutput, Error> {
        if !load_now {
            return Ok(RangeOutput::Lazy(message, Box::new(LazyPairs::new(self, unread, pin)?)));
        }
        message.add_pairs(self.source().fields(&unread.locations)?.into_buffers());
        Ok(RangeOutput::Complete(Reply::of_chunks(message)))
    }
}

/// Encodes the whole message into one buffer, with gaps for the pairs between the header and the remaining fields.
fn in_one_buffer(
    mut response: RangeResponse,
    UnreadPairs { locations, bytes, .. }: &UnreadPairs,
) -> PairFields {
    let header = RangeResponse { header: response.header.take(), ..RangeResponse::default() };
    let suffix = response.encode_to_vec();
    let header_bytes = header.encoded_len();
    let mut prefix = Vec::with_capacity(PREFIX_BYTES + header_bytes);
    put_prefix((header_bytes + bytes + suffix.len()) as u32, &mut prefix);
    header.encode_raw(&mut prefix);
    PairFields::within(&prefix, locations.iter().map(PairLocation::length), *bytes, &suffix)
}
