//! The keys that `decklog restore --into` and `--to-manifests` restore: the union of those selected by `--prefix`,
//! `--only` and `--namespace`.

use std::collections::BTreeSet;
use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;

use super::{Error, escape_bytes, has_prefix};
use crate::kubernetes::paths::{self, Roots};
use crate::tools::ctl::prefix_range;
use crate::wire::KeyValue;

#[derive(Args)]
#[group(id = "selection", args = ["prefix", "only", "namespace"], multiple = true, requires = "keys_output")]
pub(super) struct Selection {
    /// Restore keys with this prefix. May be repeated.
    #[arg(long)]
    prefix: Vec<OsString>,
    /// Restore this exact key. May be repeated.
    #[arg(long, value_name = "KEY")]
    only: Vec<OsString>,
    /// Restore this Kubernetes namespace and its objects. Requires --to-manifests.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    namespace: Option<String>,
    /// The API server's --etcd-prefix, if several Kubernetes clusters share the store.
    #[arg(long, value_name = "PREFIX", requires = "namespace")]
    etcd_prefix: Option<OsString>,
}

/// A selection together with the Kubernetes roots under which it finds the namespace.
pub(super) struct ResolvedSelection<'a> {
    selection: &'a Selection,
    roots: Roots,
}

/// Describes the selected keys that the restore point lacks, for the error that stops the command.
#[derive(Debug)]
pub(super) struct MissingKeys {
    pub what: String,
    /// A hint for the error message about the likely mistake in `--prefix`, `--only` or `--namespace`.
    pub hint: &'static str,
}

/// One of the flags that select keys, with its value.
#[derive(Clone, Copy)]
pub(super) enum SelectionFlag<'a> {
    Namespace(&'a str),
    Prefix(&'a [u8]),
    Only(&'a [u8]),
}

impl Selection {
    pub fn has_namespace(&self) -> bool {
        self.namespace.is_some()
    }

    /// Checks whether a key must be read before the Kubernetes roots are known: it may be selected, or it marks a root.
    pub fn may_need(&self, key: &[u8]) -> bool {
        self.matches_key_flags(key)
            || paths::is_root_marker(key)
            || self.namespace.as_ref().is_some_and(|name| paths::has_part(key, name))
    }

    /// Determines where `--namespace` finds its keys, given the roots in the source.
    pub fn resolve(&self, found: &Roots) -> Result<ResolvedSelection<'_>, Error> {
        let roots = match &self.etcd_prefix {
            Some(prefix) => Roots::only(prefix.as_encoded_bytes()),
            None if self.has_namespace() && found.iter().count() > 1 => {
                return Err(Error::SeveralRoots(
                    found.iter().map(escape_bytes).collect::<Vec<_>>().join(", "),
                ));
            }
            None => found.clone().with_usual(),
        };
        Ok(ResolvedSelection { selection: self, roots })
    }

    pub fn is_named(&self, key: &[u8]) -> bool {
        self.only.iter().any(|only| only.as_encoded_bytes() == key)
    }

    /// Returns the key ranges that `--prefix` and `--only` select.
    pub fn ranges(&self) -> BTreeSet<(Bytes, Bytes)> {
        let bytes = |text: &OsString| Bytes::copy_from_slice(text.as_encoded_bytes());
        let keys = self.only.iter().map(|key| (bytes(key), Bytes::new()));
        self.prefix.iter().map(bytes).map(prefix_range).chain(keys).collect()
    }

    /// Returns the flags that repeat this selection in another command.
    pub fn arguments(&self) -> impl Iterator<Item = String> {
        let prefixes = self.prefix.iter().map(|prefix| format!("--prefix={}", prefix.display()));
        prefixes
            .chain(self.only.iter().map(|key| format!("--only={}", key.display())))
            .chain(self.namespace.iter().map(|name| format!("--namespace={name}")))
            .chain(self.etcd_prefix.iter().map(|prefix| format!("--etcd-prefix={}", prefix.display())))
    }

    fn matches_key_flags(&self, key: &[u8]) -> bool {
        has_prefix(&self.prefix, key) || self.is_named(key)
    }
}

impl ResolvedSelection<'_> {
    pub fn contains(&self, key: &[u8]) -> bool {
        let is_inside = |name: &String| self.roots.resource_in(name, key).is_some();
        self.selection.matches_key_flags(key) || self.selection.namespace.as_ref().is_some_and(is_inside)
    }

    /// Checks whether `key` is that of the Namespace object which `--namespace` names.
    pub fn is_namespace(&self, key: &[u8]) -> bool {
        self.selection
            .namespace
            .as_ref()
            .is_some_and(|name| self.requires(SelectionFlag::Namespace(name), key))
    }

    /// Returns the first flag that none of the selected `pairs` satisfies.
    pub fn unmatched_flag(&self, pairs: &[KeyValue]) -> Option<SelectionFlag<'_>> {
        let Selection { prefix, only, namespace, .. } = self.selection;
        (namespace.iter().map(|name| SelectionFlag::Namespace(name)))
            .chain(prefix.iter().map(|prefix| SelectionFlag::Prefix(prefix.as_encoded_bytes())))
            .chain(only.iter().map(|key| SelectionFlag::Only(key.as_encoded_bytes())))
            .find(|flag| !pairs.iter().any(|pair| self.requires(*flag, &pair.key)))
    }

    /// Checks whether `key` is one of the keys of which `flag` needs at least one.
    pub fn requires(&self, flag: SelectionFlag<'_>, key: &[u8]) -> bool {
        match flag {
            SelectionFlag::Namespace(name) => self.roots.resource_in(name, key) == Some(b"namespaces"),
            SelectionFlag::Prefix(prefix) => key.starts_with(prefix),
            SelectionFlag::Only(only) => key == only,
        }
    }
}

impl From<SelectionFlag<'_>> for MissingKeys {
    fn from(flag: SelectionFlag<'_>) -> Self {
        let (what, hint) = match flag {
            SelectionFlag::Namespace(name) => (format!("namespace {name:?}"), "Check its spelling"),
            SelectionFlag::Prefix(prefix) => (
                format!("key with the prefix \"{}\"", escape_bytes(prefix)),
                "Prefixes do not support wildcards such as *",
            ),
            SelectionFlag::Only(key) => (
                format!("key \"{}\"", escape_bytes(key)),
                "--only matches an exact key; use --prefix to match a prefix",
            ),
        };
        Self { what, hint }
    }
}
