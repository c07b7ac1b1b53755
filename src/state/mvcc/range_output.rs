//! The encoded response to a range, or to a transaction of ranges. The index gives the locations and lengths of the
//! pairs. The response is encoded with gaps for them, and one stream of pairs fills these gaps. Its size decides whether
//! this happens at once, or while the response is sent.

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
    /// The message has gaps. Their pairs are read while it is sent.
    Lazy(OutgoingMessage, Box<LazyPairs>),
}

/// Asks whether pairs of this size may be read at once. Otherwise they are read while the response is sent.
pub(crate) type MayLoad<'a> = &'a mut dyn FnMut(usize) -> bool;

/// The gaps in the response to a transaction, one for each range.
#[derive(Default)]
pub(super) struct TxnGaps {
    gaps: Vec<usize>,
    unread: UnreadPairs,
}

impl TxnGaps {
    /// Returns the response to the next range, and notes the pairs that it lacks.
    pub fn select(&mut self, snapshot: &Snapshot, request: &RangeRequest) -> Result<RangeResponse, Error> {
        // As in etcd, the inner headers have only the revision.
        let (response, unread) =
            snapshot.select(request, &ResponseHeader::default(), &mut |bytes| bytes <= SMALL_BYTES)?;
        self.gaps.push(unread.bytes);
        // Checked for each range, because the locations of the others would take memory in vain.
        checked_len(self.unread.bytes + unread.bytes)?;
        self.unread.append(unread);
        Ok(response)
    }

    /// Notes that the next range has all its pairs.
    pub fn skip(&mut self) {
        self.gaps.push(0);
    }

    /// Encodes the response, with pairs from `snapshot`. For `pin`, see `LazyPairs::new`.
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
    /// Like `range`, but encoded. The revision of `header` is filled in.
    ///
    /// # Errors
    /// Those of `range`, and `TooLong`. Also `Compacted` when a newer compaction was published.
    pub fn answer(&self, request: &RangeRequest, header: &ResponseHeader) -> Result<RangeOutput, Error> {
        self.respond_within(request, header, &mut |_| true)
    }

    pub(crate) fn respond_within(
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

    /// The answer to a range with `keys_only`, with the leases of its keys.
    pub(crate) fn respond_with_leases(
        &self,
        request: &RangeRequest,
        header: &ResponseHeader,
    ) -> Result<RangeOutput, Error> {
        let (mut response, _) = self.select(request, header, &mut |_| true)?;
        self.add_leases(&mut response.kvs)?;
        Ok(RangeOutput::Complete(Reply::range(response)?))
    }

    /// Like `answer`, for a transaction that has only ranges. Its path must have been chosen on this snapshot.
    ///
    /// # Errors
    /// Those of `answer`.
    pub fn answer_txn(&self, path: &TxnPath<'_>, header: &ResponseHeader) -> Result<RangeOutput, Error> {
        self.respond_to_txn_within(path, header, &mut |_| true, &|_| false)
    }

    /// `needs_leases` chooses the ranges for `add_leases`.
    pub(crate) fn respond_to_txn_within(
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

    /// The response to a range. It has either all of its pairs or none.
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
        // A gap needs a length. A single pair is cheaper without a gap.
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
        Ok(RangeOutput::Complete(Reply::of_pieces(message)))
    }
}

/// A whole message with gaps for pairs. These come after the header, and before the other fields.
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
