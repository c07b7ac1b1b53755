//! The `fields` output format, which prints one `"Name" : value` line per field.

use std::fmt::Display;
use std::io::Write;

use super::output::Output;
use crate::tools::go;
use crate::wire::EncodedKeyValue;
use crate::wire::etcdserverpb::ResponseHeader;

pub(super) struct FieldLines {
    output: Output,
    hex: bool,
}

impl FieldLines {
    pub(super) fn new(hex: bool) -> Self {
        Self { output: Output::default(), hex }
    }

    pub(super) fn finish(self) -> Output {
        self.output
    }

    pub(super) fn raw(&mut self, line: impl Display) -> &mut Self {
        writeln!(self.output.bytes, "{line}").expect("writing to memory cannot fail");
        self.output.print_if_full();
        self
    }

    pub(super) fn plain(&mut self, name: &str, value: impl Display) -> &mut Self {
        self.raw(format_args!("\"{name}\" : {value}"))
    }

    pub(super) fn quoted(&mut self, name: &str, value: impl AsRef<[u8]>) -> &mut Self {
        self.plain(name, go::quote(value))
    }

    /// Adds a member or cluster ID, in hexadecimal if `--hex` is set.
    pub(super) fn id(&mut self, name: &str, id: u64) -> &mut Self {
        if self.hex { self.plain(name, format!("{id:x}")) } else { self.plain(name, id) }
    }

    pub(super) fn lease(&mut self, name: &str, id: i64) -> &mut Self {
        if self.hex { self.plain(name, super::leases::hex(id)) } else { self.plain(name, id) }
    }

    pub(super) fn header(&mut self, header: Option<ResponseHeader>) -> &mut Self {
        let header = header.unwrap_or_default();
        self.id("ClusterID", header.cluster_id).id("MemberID", header.member_id);
        if header.revision > 0 {
            self.plain("Revision", header.revision);
        }
        self.plain("RaftTerm", header.raft_term)
    }

    /// Adds the fields of each key-value pair, with `prefix` prepended to each field name.
    pub(super) fn pairs<'a>(
        &mut self,
        prefix: &str,
        pairs: impl IntoIterator<Item = &'a EncodedKeyValue>,
    ) -> &mut Self {
        let [key, created, modified, version, value, lease] =
            ["Key", "CreateRevision", "ModRevision", "Version", "Value", "Lease"]
                .map(|name| [prefix, name].concat());
        for pair in pairs {
            match pair.decode() {
                Ok(pair) => {
                    self.quoted(&key, &pair.key).plain(&created, pair.create_revision);
                    self.plain(&modified, pair.mod_revision).plain(&version, pair.version);
                    self.quoted(&value, &pair.value).lease(&lease, pair.lease);
                }
                Err(error) => self.output.fail(error.into()),
            }
        }
        self
    }
}
