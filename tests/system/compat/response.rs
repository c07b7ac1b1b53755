//! One type for a server's response to any unary request or lease renewal, including errors.

use decklog::internal::wire::etcdserverpb::{
    CompactionResponse, DeleteRangeResponse, HashKvResponse, LeaseGrantResponse, LeaseKeepAliveResponse,
    LeaseLeasesResponse, LeaseRevokeResponse, LeaseTimeToLiveResponse, PutResponse, RangeResponse,
    ResponseHeader, TxnResponse,
};
use tonic::{Code, Response, Status};

/// The maximum difference, in seconds, between the remaining TTLs that the two servers report for a lease.
const TTL_TOLERANCE: u64 = 2;

#[derive(Clone, Debug, PartialEq)]
pub enum StepResponse {
    Range(RangeResponse),
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
    HashKv(HashKvResponse),
    LeaseGrant(LeaseGrantResponse),
    LeaseRevoke(LeaseRevokeResponse),
    LeaseTimeToLive(LeaseTimeToLiveResponse),
    LeaseLeases(LeaseLeasesResponse),
    LeaseKeepAlive(LeaseKeepAliveResponse),
    Failed { code: Code, text: String },
}

impl StepResponse {
    /// Converts the result of a gRPC call. `wrap` is the variant for a successful response.
    pub fn from_result<T>(result: Result<Response<T>, Status>, wrap: fn(T) -> Self) -> Self {
        match result {
            Ok(response) => wrap(response.into_inner()),
            Err(status) => Self::Failed { code: status.code(), text: status.message().to_owned() },
        }
    }

    pub fn header(&mut self) -> Option<&mut ResponseHeader> {
        match self {
            Self::Range(response) => response.header.as_mut(),
            Self::Put(response) => response.header.as_mut(),
            Self::DeleteRange(response) => response.header.as_mut(),
            Self::Txn(response) => response.header.as_mut(),
            Self::Compact(response) => response.header.as_mut(),
            Self::HashKv(response) => response.header.as_mut(),
            Self::LeaseGrant(response) => response.header.as_mut(),
            Self::LeaseRevoke(response) => response.header.as_mut(),
            Self::LeaseTimeToLive(response) => response.header.as_mut(),
            Self::LeaseLeases(response) => response.header.as_mut(),
            Self::LeaseKeepAlive(response) => response.header.as_mut(),
            Self::Failed { .. } => None,
        }
    }

    /// Returns the name of the response's variant, or the error's code and text.
    pub fn kind(&self) -> String {
        match self {
            Self::Failed { code, text } => format!("{code:?}: {text}"),
            _ => format!("{self:?}").split('(').next().unwrap_or_default().to_owned(),
        }
    }

    /// Sorts leases by id. A server sorts them by deadline, which only the leader knows.
    pub fn sort_leases(&mut self) {
        if let Self::LeaseLeases(response) = self {
            response.leases.sort_by_key(|lease| lease.id);
        }
    }

    /// Checks whether two responses are equal, apart from small differences in the remaining TTL of a lease.
    pub fn matches(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::LeaseTimeToLive(one), Self::LeaseTimeToLive(two)) => {
                let is_close = one.ttl.abs_diff(two.ttl) <= TTL_TOLERANCE && (one.ttl < 0) == (two.ttl < 0);
                is_close && *one == LeaseTimeToLiveResponse { ttl: one.ttl, ..two.clone() }
            }
            _ => self == other,
        }
    }
}
