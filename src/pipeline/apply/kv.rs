//! Executes Put and DeleteRange requests, both on their own and inside a transaction.

use super::{Applier, Caller, Failure, header};
use crate::base::ids::LeaseId;
use crate::state::command::Rejection;
use crate::state::lease::Leases;
use crate::state::mvcc::{KeyRange, TxnWrite};
use crate::wire::etcdserverpb as pb;

impl Applier {
    pub(super) fn put(&mut self, request: pb::PutRequest) -> Result<pb::PutResponse, Failure> {
        let mut write = self.keyspace.write();
        check_lease(&self.tables.leases, &request)?;
        check_key(&write, &request)?;
        put(&mut write, &mut self.tables.leases, request, self.caller)
    }

    pub(super) fn delete_range(
        &mut self,
        request: &pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Failure> {
        delete_range(&mut self.keyspace.write(), &mut self.tables.leases, request, self.caller)
    }
}

/// Checks that the lease of a put exists. As in etcd, a standalone put checks its lease before its key, while a put in
/// a transaction checks the key first.
pub(super) fn check_lease(leases: &Leases, put: &pb::PutRequest) -> Result<(), Rejection> {
    if put.lease != 0 && !leases.exists(LeaseId(put.lease)) {
        return Err(Rejection::LeaseNotFound);
    }
    Ok(())
}

/// Checks that the key exists if the put has `ignore_value` or `ignore_lease`.
pub(super) fn check_key(write: &TxnWrite<'_>, put: &pb::PutRequest) -> Result<(), Rejection> {
    if (put.ignore_value || put.ignore_lease) && !write.exists(&put.key) {
        return Err(Rejection::KeyNotFound);
    }
    Ok(())
}

/// Executes a put that has passed `check_lease` and `check_key`.
pub(super) fn put(
    write: &mut TxnWrite<'_>,
    leases: &mut Leases,
    put: pb::PutRequest,
    caller: Caller,
) -> Result<pb::PutResponse, Failure> {
    let wants_previous = put.prev_kv && caller == Caller::Waiting;
    let previous = match wants_previous || put.ignore_value || put.ignore_lease {
        true => write.get(&put.key)?,
        false => None,
    };
    let (mut value, mut lease) = (put.value, LeaseId(put.lease));
    if let (Some(previous), true) = (&previous, put.ignore_value || put.ignore_lease) {
        let previous = write.decode(previous)?;
        if put.ignore_value {
            value = previous.value;
        }
        if put.ignore_lease {
            lease = LeaseId(previous.lease);
        }
    }
    leases.attach(&put.key, lease);
    write.put(put.key, value, lease);
    let prev_kv = previous.filter(|_| wants_previous);
    Ok(pb::PutResponse { header: Some(header(write.revision())), prev_kv })
}

pub(super) fn delete_range(
    write: &mut TxnWrite<'_>,
    leases: &mut Leases,
    request: &pb::DeleteRangeRequest,
    caller: Caller,
) -> Result<pb::DeleteRangeResponse, Failure> {
    let range = KeyRange::new(&request.key, &request.range_end);
    let prev_kvs = match request.prev_kv && caller == Caller::Waiting {
        true => {
            let (key, range_end) = (request.key.clone(), request.range_end.clone());
            write.range(&pb::RangeRequest { key, range_end, ..pb::RangeRequest::default() })?.pairs
        }
        false => Vec::new(),
    };
    let keys = write.delete_range(&range);
    for key in &keys {
        leases.detach(key);
    }
    let deleted = i64::try_from(keys.len()).unwrap_or(i64::MAX);
    Ok(pb::DeleteRangeResponse { header: Some(header(write.revision())), deleted, prev_kvs })
}
