//! The `make-mirror` command, which copies the keys at one revision to another cluster, and then replicates each later
//! change.

use std::cell::Cell;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::{ArgAction, Args};

use super::failure::{CtlResult, Exit, FAILED, exactly};
use super::keys::{bytes_of, prefix_range};
use super::output::print;
use super::watcher::ResumingWatch;
use super::{Context, logged_in};
use crate::client_error::ClientError;
use crate::net::client::EtcdClient;
use crate::net::login::UserArguments;
use crate::net::tls::TlsArguments;
use crate::tools::terminal;
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use crate::wire::{EventType, KeyValue};

const PAGE_KEYS: i64 = 1000;
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Args)]
pub(super) struct MirrorFlags {
    /// Endpoint of the destination cluster. The number of mirrored changes is printed every 30 seconds.
    #[arg(value_name = "DESTINATION")]
    words: Vec<String>,
    /// Mirror only keys with this prefix.
    #[arg(long)]
    prefix: Option<OsString>,
    /// Replace the source prefix with this one at the destination.
    #[arg(long, value_name = "PREFIX")]
    dest_prefix: Option<OsString>,
    /// Strip the source prefix at the destination.
    #[arg(long)]
    no_dest_prefix: bool,
    /// Mirror only changes starting at this revision.
    #[arg(long, default_value_t = 0)]
    rev: i64,
    /// Maximum number of operations per transaction at the destination.
    #[arg(long, default_value_t = 128, value_name = "COUNT")]
    max_txn_ops: usize,
    /// CA bundle for verifying the destination's certificates.
    #[arg(long, value_name = "FILE")]
    dest_cacert: Option<PathBuf>,
    /// Client certificate for the destination.
    #[arg(long, value_name = "FILE", requires = "dest_key")]
    dest_cert: Option<PathBuf>,
    /// Private key for --dest-cert.
    #[arg(long, value_name = "FILE", requires = "dest_cert")]
    dest_key: Option<PathBuf>,
    /// Like --insecure-transport, but for the destination.
    #[arg(long, action = ArgAction::Set, default_value = "true")]
    dest_insecure_transport: bool,
    /// User name for the destination.
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    dest_user: Option<String>,
    /// Password for --dest-user.
    #[arg(long, value_name = "PASSWORD")]
    dest_password: Option<String>,
}

struct Mirror {
    source: EtcdClient,
    destination: EtcdClient,
    prefix: Bytes,
    new_prefix: Bytes,
    max_operations: usize,
    copied: Cell<usize>,
}

impl MirrorFlags {
    pub(super) async fn run(self, context: &Context) -> CtlResult {
        let [endpoint] = exactly(self.words.clone(), "make-mirror takes one destination argument")?;
        let prefix = bytes_of(self.prefix.as_deref().unwrap_or_default());
        let new_prefix = match (self.dest_prefix.as_ref().filter(|new| !new.is_empty()), self.no_dest_prefix)
        {
            (Some(_), true) => {
                let text =
                    "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one";
                return Err(Exit::usage(text));
            }
            (Some(new), false) => bytes_of(new),
            (None, true) => Bytes::new(),
            (None, false) => prefix.clone(),
        };
        let destination = self.destination(endpoint, context).await?.with_timeout(None);
        let source = context.client().await?.with_timeout(None);
        let max_operations = if self.max_txn_ops == 0 { usize::MAX } else { self.max_txn_ops };
        let mirror = Mirror { source, destination, prefix, new_prefix, max_operations, copied: Cell::new(0) };
        let copy = async {
            let next = if self.rev > 1 { self.rev } else { mirror.copy_keys().await? + 1 };
            mirror.copy_changes(next).await
        };
        tokio::select! {
            failed = copy => failed,
            failed = mirror.report() => failed,
        }
    }

    /// Returns a logged-in client for the destination cluster. It inherits the source's timeouts, but none of its
    /// credentials.
    async fn destination(&self, endpoint: String, context: &Context) -> CtlResult<EtcdClient> {
        let mut connection = context.connection.clone();
        let flags = &mut connection.access;
        let file = |path: &Option<PathBuf>| path.clone().filter(|path| !path.as_os_str().is_empty());
        let (cacert, cert, key) = (file(&self.dest_cacert), file(&self.dest_cert), file(&self.dest_key));
        flags.tls = TlsArguments { cacert, cert, key, insecure_skip_tls_verify: false };
        flags.user = UserArguments { user: self.dest_user.clone(), password: self.dest_password.clone() };
        (flags.endpoints, flags.insecure_transport) = (vec![endpoint], self.dest_insecure_transport);
        (flags.discovery_srv, flags.auth_jwt_token, flags.password_file) = (None, None, None);
        let client =
            connection.client(|prompt| terminal::prompt_password(&format!("Destination {prompt}"))).await;
        logged_in(client.map_err(Exit::from_settings_error)?).await
    }
}

impl Mirror {
    async fn report(&self) -> CtlResult {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            print(format!("{}\n", self.copied.get()))?;
        }
    }

    /// Copies all keys with the prefix, reading them at a single revision, and returns that revision.
    async fn copy_keys(&self) -> CtlResult<i64> {
        let (key, range_end) = prefix_range(self.prefix.clone());
        let mut request = RangeRequest { key, range_end, limit: PAGE_KEYS, ..RangeRequest::default() };
        let bar = terminal::progress(0, "{pos}/{len} keys");
        loop {
            let page = self.source.call(request.clone()).await?;
            if request.revision == 0 {
                request.revision = page.header.unwrap_or_default().revision;
                bar.set_length(page.count.unsigned_abs());
            }
            for pair in &page.kvs {
                let pair = pair.decode()?;
                request.key = [&pair.key[..], &[0]].concat().into();
                self.destination.call(self.put(&pair)).await?;
                self.copied.update(|copied| copied + 1);
                bar.inc(1);
            }
            if !page.more {
                return Ok(request.revision);
            }
        }
    }

    /// Watches the source from revision `first`, and applies each change to the destination. The changes of one
    /// revision are applied in one transaction, unless they exceed `--max-txn-ops`.
    async fn copy_changes(&self, first: i64) -> CtlResult {
        let mut watch = ResumingWatch::for_range(&self.source, prefix_range(self.prefix.clone()), first);
        let operation = |(kind, pair): &(EventType, KeyValue)| RequestOp {
            request: Some(match kind {
                EventType::Put => Request::RequestPut(self.put(pair)),
                EventType::Delete => Request::RequestDeleteRange(DeleteRangeRequest {
                    key: self.key(pair),
                    ..Default::default()
                }),
            }),
        };
        while let Some(changes) = watch.changes().await? {
            let revisions = changes.chunk_by(|(_, left), (_, right)| left.mod_revision == right.mod_revision);
            for part in revisions.flat_map(|revision| revision.chunks(self.max_operations)) {
                let success = part.iter().map(operation).collect();
                self.destination.call(TxnRequest { success, ..TxnRequest::default() }).await?;
                self.copied.update(|copied| copied + part.len());
            }
        }
        Err(Exit::new(FAILED, ClientError::Compacted.text()))
    }

    fn key(&self, pair: &KeyValue) -> Bytes {
        [&self.new_prefix[..], pair.key.strip_prefix(&self.prefix[..]).unwrap_or(&pair.key)].concat().into()
    }

    fn put(&self, pair: &KeyValue) -> PutRequest {
        PutRequest { key: self.key(pair), value: pair.value.clone(), ..PutRequest::default() }
    }
}
