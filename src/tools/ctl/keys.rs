//! The `get`, `put`, `del` and `compaction` commands. `txn` reuses their flags and output for its operations.

use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal, Read};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;

use super::failure::{BAD_FEATURE, CtlResult, Exit, ExitWith, FAILED, exactly};
use super::fields::FieldLines;
use super::output::print;
use super::printer::{OutputFormat, Printer, SimpleLines};
use super::{Context, ranges, yaml};
use crate::base::prefix::span;
use crate::net::client::NamedMessage;
use crate::tools::encryption::EncryptionArguments;
use crate::tools::{go, terminal};
use crate::wire::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::wire::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse,
};

/// A single zero byte. As a key, it is the lowest possible key. As a range end, it means that the range has no upper
/// bound.
pub(super) const ZERO: Bytes = Bytes::from_static(&[0]);
const DELETE_DELAY: Duration = Duration::from_secs(2);
const NO_VALUE: &str = "put command needs 1 argument and input from stdin or 2 arguments";

#[derive(Args)]
pub(super) struct GetFlags {
    #[arg(value_name = "KEY [END]")]
    pub(super) words: Vec<OsString>,
    #[command(flatten)]
    range: RangeChoice,
    /// Read consistency: l (linearizable) or s (serializable, may be stale).
    #[arg(long, default_value = "l")]
    consistency: String,
    /// Sort order: ASCEND or DESCEND.
    #[arg(long)]
    order: Option<String>,
    /// Sort field: KEY, VALUE, VERSION, CREATE or MODIFY.
    #[arg(long, value_name = "FIELD")]
    sort_by: Option<String>,
    /// Maximum number of keys. 0 means no limit.
    #[arg(long, default_value_t = 0)]
    limit: i64,
    /// Revision to read. 0 means the latest.
    #[arg(long, default_value_t = 0)]
    rev: i64,
    /// Return only the keys.
    #[arg(long)]
    keys_only: bool,
    /// Return only the key count. Requires -w fields.
    #[arg(long)]
    count_only: bool,
    /// Print only the values. Requires -w simple.
    #[arg(long)]
    print_value_only: bool,
    /// Omit keys created before this revision.
    #[arg(long, default_value_t = 0, value_name = "REV")]
    min_create_rev: i64,
    /// Omit keys created after this revision.
    #[arg(long, default_value_t = 0, value_name = "REV")]
    max_create_rev: i64,
    /// Omit keys last modified before this revision.
    #[arg(long, default_value_t = 0, value_name = "REV")]
    min_mod_rev: i64,
    /// Omit keys last modified after this revision.
    #[arg(long, default_value_t = 0, value_name = "REV")]
    max_mod_rev: i64,
    /// Stream the result in chunks.
    #[arg(long)]
    stream: bool,
}

#[derive(Args)]
pub(super) struct PutFlags {
    /// Key and value. Use -- before a value that starts with a dash.
    #[arg(value_name = "KEY [VALUE]")]
    pub(super) words: Vec<OsString>,
    /// Hexadecimal ID of the lease to attach to the key.
    #[arg(long, default_value = "0", value_name = "ID")]
    lease: String,
    /// Print the previous key-value pair.
    #[arg(long)]
    prev_kv: bool,
    /// Keep the key's current value.
    #[arg(long)]
    ignore_value: bool,
    /// Keep the key's current lease.
    #[arg(long)]
    ignore_lease: bool,
}

#[derive(Args)]
pub(super) struct DelFlags {
    #[arg(value_name = "KEY [END]")]
    pub(super) words: Vec<OsString>,
    #[command(flatten)]
    choice: RangeChoice,
    /// Print the deleted key-value pairs.
    #[arg(long)]
    prev_kv: bool,
    /// Delete from KEY to END without the two-second delay.
    #[arg(long)]
    range: bool,
}

#[derive(Args)]
pub(super) struct CompactionFlags {
    #[arg(value_name = "REVISION")]
    words: Vec<String>,
    /// Wait until the old revisions are physically removed.
    #[arg(long)]
    physical: bool,
}

#[derive(Args)]
pub(super) struct RangeChoice {
    /// Match all keys with the prefix KEY.
    #[arg(long)]
    pub(super) prefix: bool,
    /// Match all keys greater than or equal to KEY.
    #[arg(long)]
    pub(super) from_key: bool,
}

pub(super) fn bytes_of(word: &OsStr) -> Bytes {
    Bytes::copy_from_slice(word.as_encoded_bytes())
}

/// Returns the key and range end that cover all keys with this prefix.
pub(crate) fn prefix_range(prefix: Bytes) -> (Bytes, Bytes) {
    let end = span(&prefix).1.unwrap_or(ZERO);
    (if prefix.is_empty() { ZERO } else { prefix }, end)
}

pub(super) fn is_serializable(consistency: &str) -> CtlResult<bool> {
    match consistency {
        "l" | "s" => Ok(consistency == "s"),
        _ => Err(Exit::new(BAD_FEATURE, format!("unknown consistency flag {}", go::quote(consistency)))),
    }
}

fn conflicting_flags(first: &str, second: &str) -> Exit {
    Exit::usage(format!("`--{first}` and `--{second}` cannot be set at the same time, choose one"))
}

impl RangeChoice {
    pub(super) fn key_range(&self, key: Bytes) -> (Bytes, Bytes) {
        match self {
            Self { prefix: true, .. } => prefix_range(key),
            Self { from_key: true, .. } => (if key.is_empty() { ZERO } else { key }, ZERO),
            _ => (key, Bytes::new()),
        }
    }

    fn parse_range(&self, command: &str, words: &[OsString]) -> CtlResult<(Bytes, Bytes)> {
        match words {
            [] => Err(needs_key(command)),
            _ if self.prefix && self.from_key => Err(conflicting_flags("prefix", "from-key")),
            [key] => Ok(self.key_range(bytes_of(key))),
            _ if self.prefix || self.from_key => Err(Exit::usage(
                "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
            )),
            [key, end, ..] => Ok((bytes_of(key), bytes_of(end))),
        }
    }
}

fn needs_key(command: &str) -> Exit {
    Exit::usage(format!("{command} command needs one argument as key and an optional argument as range_end"))
}

impl GetFlags {
    pub(super) fn request(&self) -> CtlResult<RangeRequest> {
        let (key, range_end) = self.range.parse_range("get", &self.words)?;
        if self.keys_only && self.count_only {
            return Err(conflicting_flags("keys-only", "count-only"));
        }
        let serializable = is_serializable(&self.consistency)?;
        let (order, target) = self.sorting()?;
        for (name, min, max) in [
            ("Create", self.min_create_rev, self.max_create_rev),
            ("Mod", self.min_mod_rev, self.max_mod_rev),
        ] {
            if max > 0 && min > max {
                return Err(Exit::new(
                    BAD_FEATURE,
                    format!("getMin{name}Rev(={min}) > getMax{name}Rev(={max})"),
                ));
            }
        }
        Ok(RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev.max(0),
            sort_order: order.into(),
            sort_target: target.into(),
            serializable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision: self.min_mod_rev.max(0),
            max_mod_revision: self.max_mod_rev.max(0),
            min_create_revision: self.min_create_rev.max(0),
            max_create_revision: self.max_create_rev.max(0),
        })
    }

    fn sorting(&self) -> CtlResult<(SortOrder, SortTarget)> {
        let (order, target) =
            (self.order.as_deref().unwrap_or_default(), self.sort_by.as_deref().unwrap_or_default());
        let order = match order.to_uppercase().as_str() {
            "" => SortOrder::None,
            "ASCEND" => SortOrder::Ascend,
            "DESCEND" => SortOrder::Descend,
            _ => return Err(Exit::new(BAD_FEATURE, format!("bad sort order {order}"))),
        };
        let target = match target.to_uppercase().as_str() {
            // Results are in ascending key order by default. Requesting that order would make etcd read beyond the
            // limit.
            "" | "KEY" if order == SortOrder::Ascend => return Ok((SortOrder::None, SortTarget::Key)),
            "" | "KEY" => SortTarget::Key,
            "VALUE" => SortTarget::Value,
            "VERSION" => SortTarget::Version,
            "CREATE" => SortTarget::Create,
            "MODIFY" => SortTarget::Mod,
            _ => return Err(Exit::new(BAD_FEATURE, format!("bad sort target {target}"))),
        };
        Ok((order, target))
    }

    pub(super) async fn run(self, context: &Context, encryption: &EncryptionArguments) -> CtlResult {
        let is_yaml = context.printer.format == OutputFormat::Yaml;
        if is_yaml && (context.printer.hex || self.keys_only) {
            return Err(conflicting_flags(
                if self.keys_only { "keys-only" } else { "hex" },
                "write-out=yaml",
            ));
        }
        if !is_yaml && encryption.is_given() {
            return Err(Exit::usage("--encryption-provider-config is only for `--write-out=yaml`"));
        }
        let keys = encryption.read().exit_with(FAILED)?;
        let (request, client, printer) = (self.request()?, context.client().await?, context.printer);
        let response = if self.stream {
            ranges::read_streamed(&client, request).await?
        } else {
            ranges::read(&client, request).await?
        };
        if self.count_only && printer.format != OutputFormat::Fields {
            return Err(Exit::usage("--count-only is only for `--write-out=fields`"));
        }
        if !self.print_value_only {
            return if is_yaml {
                yaml::print_pairs(&response.kvs, &keys)
            } else {
                print_range(printer, &response)
            };
        }
        if printer.format != OutputFormat::Simple {
            return Err(Exit::usage("print-value-only is only for `--write-out=simple`"));
        }
        let values = |out: &mut SimpleLines| {
            for pair in &response.kvs {
                out.data(&pair.decode()?.value);
            }
            Ok(())
        };
        printer.output().simple(values).print()
    }
}

impl PutFlags {
    /// Builds the put request. If the value is not among the arguments, calls `input` to get it.
    pub(super) fn request(&self, input: impl FnOnce() -> Option<Vec<u8>>) -> CtlResult<PutRequest> {
        let (key, value) = match (&self.words[..], self.ignore_value) {
            ([], _) => return Err(Exit::usage(NO_VALUE)),
            ([key], true) => (key, Bytes::new()),
            (_, true) => {
                return Err(Exit::usage("put command needs only 1 argument when 'ignore-value' is set"));
            }
            ([key], false) => (key, input().ok_or_else(|| Exit::usage(NO_VALUE))?.into()),
            ([key, value, rest @ ..], false) if rest.iter().all(|word| word.is_empty()) => {
                (key, bytes_of(value))
            }
            // etcdctl drops further words, so an unquoted value would be stored truncated.
            (_, false) => {
                return Err(Exit::usage("put takes one value: put quotes around a value with spaces"));
            }
        };
        let lease = super::leases::parse_id(&self.lease);
        let lease =
            lease.map_err(|error| Exit::usage(format!("bad lease ID ({error}), expecting ID in Hex")))?;
        let Self { prev_kv, ignore_value, ignore_lease, .. } = *self;
        Ok(PutRequest { key: bytes_of(key), value, lease, prev_kv, ignore_value, ignore_lease })
    }

    pub(super) async fn run(self, context: &Context) -> CtlResult {
        let request = self.request(|| {
            if io::stdin().is_terminal() {
                terminal::hint("type the value, then press Ctrl-D");
            }
            let mut value = Vec::new();
            io::stdin().read_to_end(&mut value).is_ok_and(|bytes| bytes > 0).then_some(value)
        })?;
        let response = context.client().await?.call(request).await?;
        let output = context.printer.message(&response).fields(|out| put_fields(out, &response));
        output.simple(|out| put_lines(out, &response)).print()
    }
}

impl DelFlags {
    /// Builds the delete request. For `KEY END` without `--range`, first prints a warning and waits, so that the user
    /// can interrupt the deletion.
    pub(super) async fn request(&self) -> CtlResult<DeleteRangeRequest> {
        if self.words.len() > 2 {
            return Err(needs_key("del"));
        }
        let (key, range_end) = self.choice.parse_range("del", &self.words)?;
        if self.words.len() == 2 && !self.range {
            terminal::print_stderr(&format!(
                "Warning: the keys from {} up to {} will be deleted in two seconds; --range skips this delay",
                go::quote(&key),
                go::quote(&range_end)
            ));
            tokio::time::sleep(DELETE_DELAY).await;
        }
        Ok(DeleteRangeRequest { key, range_end, prev_kv: self.prev_kv })
    }

    pub(super) async fn run(self, context: &Context) -> CtlResult {
        let request = self.request().await?;
        let response = context.client().await?.call(request).await?;
        let output = context.printer.message(&response).fields(|out| delete_fields(out, &response));
        output.simple(|out| delete_lines(out, &response)).print()
    }
}

impl CompactionFlags {
    pub(super) async fn run(self, context: &Context) -> CtlResult {
        let [revision] = exactly(self.words, "compaction command needs 1 argument")?;
        let revision = go::parse_int(&revision, 10).exit_with(FAILED)?;
        let client = context.client().await?;
        let spinner = terminal::spinner("compacting".to_owned());
        client.call(CompactionRequest { revision, physical: self.physical }).await?;
        drop(spinner);
        print(format!("compacted revision {revision}\n"))
    }
}

pub(super) fn print_range(printer: Printer, response: &RangeResponse) -> CtlResult {
    printer
        .encoded(RangeResponse::NAME, ranges::encoded_parts(response))
        .fields(|out| range_fields(out, response))
        .simple(|out| out.pairs(&response.kvs))
        .print()
}

pub(super) fn range_fields(out: &mut FieldLines, response: &RangeResponse) {
    out.header(response.header)
        .pairs("", &response.kvs)
        .plain("More", response.more)
        .plain("Count", response.count);
}

pub(super) fn put_fields(out: &mut FieldLines, response: &PutResponse) {
    out.header(response.header).pairs("Prev", &response.prev_kv);
}

pub(super) fn put_lines(out: &mut SimpleLines, response: &PutResponse) -> CtlResult {
    out.line("OK");
    out.pairs(&response.prev_kv)
}

pub(super) fn delete_fields(out: &mut FieldLines, response: &DeleteRangeResponse) {
    out.header(response.header).plain("Deleted", response.deleted).pairs("Prev", &response.prev_kvs);
}

pub(super) fn delete_lines(out: &mut SimpleLines, response: &DeleteRangeResponse) -> CtlResult {
    out.line(response.deleted.to_string());
    out.pairs(&response.prev_kvs)
}
