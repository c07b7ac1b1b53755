//! The `fields` output format, which prints one `"Name" : value` line per field.

use std::fmt::Display;

use prost::DecodeError;

use super::failure::CtlResult;
use crate::tools::go;
use crate::wire::EncodedKeyValue;
use crate::wire::etcdserverpb::ResponseHeader;

pub(super) struct FieldLines {
    text: String,
    hex: bool,
    invalid: Option<DecodeError>,
}

impl FieldLines {
    pub(super) fn new(hex: bool) -> Self {
        Self { text: String::new(), hex, invalid: None }
    }

    pub(super) fn finish(self) -> CtlResult<Vec<u8>> {
        self.invalid.map_or(Ok(self.text.into_bytes()), |error| Err(error.into()))
    }

    pub(super) fn raw(&mut self, line: &str) -> &mut Self {
        self.text.extend([line, "\n"]);
        self
    }

    pub(super) fn plain(&mut self, name: &str, value: impl Display) -> &mut Self {
        self.raw(&format!("\"{name}\" : {value}"))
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
        let name = |name: &str| format!("{prefix}{name}");
        for pair in pairs {
            match pair.decode() {
                Ok(pair) => {
                    self.quoted(&name("Key"), &pair.key).plain(&name("CreateRevision"), pair.create_revision);
                    self.plain(&name("ModRevision"), pair.mod_revision).plain(&name("Version"), pair.version);
                    self.quoted(&name("Value"), &pair.value).lease(&name("Lease"), pair.lease);
                }
                Err(error) => self.invalid = Some(error),
            }
        }
        self
    }
}
