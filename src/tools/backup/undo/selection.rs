//! The keys that `decklog restore --into` should restore: the union of those selected by `--prefix`, `--only` and
//! `--namespace`.

use std::collections::BTreeSet;
use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;

use super::super::{escape_bytes, has_prefix};
use super::kubernetes::Namespace;
use crate::tools::ctl::prefix_range;
use crate::wire::KeyValue;

#[derive(Args)]
#[group(id = "selection", multiple = true, requires = "endpoints")]
pub(crate) struct Selection {
    /// Restore keys with this prefix. May be repeated.
    #[arg(long)]
    prefix: Vec<OsString>,
    /// Restore this exact key. May be repeated.
    #[arg(long, value_name = "KEY")]
    only: Vec<OsString>,
    /// Restore this Kubernetes namespace and its objects.
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
}

/// Describes the selected keys that the restore point lacks, for the error that stops the command.
#[derive(Debug)]
pub(crate) struct MissingKeys {
    pub what: String,
    /// A hint for the error message about the likely mistake in `--prefix`, `--only` or `--namespace`.
    pub hint: &'static str,
    flag: SelectionFlag,
}

/// One of the flags that select keys, with its value.
#[derive(Debug)]
enum SelectionFlag {
    Namespace(String),
    Prefix(OsString),
    Only(OsString),
}

impl MissingKeys {
    /// Checks whether `key` is one of the keys that the restore point lacks.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.flag.matches(key)
    }
}

impl SelectionFlag {
    fn matches(&self, key: &[u8]) -> bool {
        match self {
            Self::Namespace(name) => Namespace(name).is_namespace_key(key),
            Self::Prefix(prefix) => key.starts_with(prefix.as_encoded_bytes()),
            Self::Only(only) => key == only.as_encoded_bytes(),
        }
    }
}

impl Selection {
    pub(super) fn namespace(&self) -> Option<Namespace<'_>> {
        self.namespace.as_deref().map(Namespace)
    }

    pub(super) fn is_namespace(&self, key: &[u8]) -> bool {
        self.namespace().is_some_and(|namespace| namespace.is_namespace_key(key))
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.matches_key_flags(key)
            || self
                .namespace()
                .is_some_and(|namespace| namespace.is_namespace_key(key) || namespace.path_of(key).is_some())
    }

    /// Checks whether `--prefix` or `--only` selects the key.
    pub(super) fn matches_key_flags(&self, key: &[u8]) -> bool {
        has_prefix(&self.prefix, key) || self.only.iter().any(|only| only.as_encoded_bytes() == key)
    }

    /// Returns what is missing if the restore point lacks the selected Namespace object, or if any `--prefix` or
    /// `--only` matches no key. `pairs` are the selected key-value pairs at the restore point.
    pub(super) fn missing_from(&self, pairs: &[KeyValue]) -> Option<MissingKeys> {
        let flag = (self.namespace.iter().cloned().map(SelectionFlag::Namespace))
            .chain(self.prefix.iter().cloned().map(SelectionFlag::Prefix))
            .chain(self.only.iter().cloned().map(SelectionFlag::Only))
            .find(|flag| !pairs.iter().any(|pair| flag.matches(&pair.key)))?;
        let (what, hint) = match &flag {
            SelectionFlag::Namespace(name) => {
                (format!("namespace {name:?}"), "If the API server uses a custom --etcd-prefix, use --prefix")
            }
            SelectionFlag::Prefix(prefix) => (
                format!("key with the prefix \"{}\"", escape_bytes(prefix.as_encoded_bytes())),
                "Prefixes do not support wildcards such as *",
            ),
            SelectionFlag::Only(key) => (
                format!("key \"{}\"", escape_bytes(key.as_encoded_bytes())),
                "--only matches an exact key; use --prefix to match a prefix",
            ),
        };
        Some(MissingKeys { what, hint, flag })
    }

    /// Returns the key ranges to read from the cluster for comparison with `pairs`, the selected key-value pairs at the
    /// restore point. For a namespace, they cover only the resources that occur in `pairs`.
    pub(super) fn ranges(&self, pairs: &[KeyValue]) -> BTreeSet<(Bytes, Bytes)> {
        let mut prefixes: BTreeSet<&[u8]> =
            self.prefix.iter().map(|value| value.as_encoded_bytes()).collect();
        let mut keys: Vec<&[u8]> = self.only.iter().map(|key| key.as_encoded_bytes()).collect();
        if let Some(namespace) = self.namespace() {
            prefixes.extend(pairs.iter().filter_map(|pair| Some(namespace.path_of(&pair.key)?.prefix)));
            keys.extend(pairs.iter().map(|pair| &*pair.key).filter(|key| namespace.is_namespace_key(key)));
        }
        let keys = keys.into_iter().filter(|key| !key.is_empty());
        let keys = keys.map(|key| (Bytes::copy_from_slice(key), Bytes::new()));
        prefixes.into_iter().map(|prefix| prefix_range(Bytes::copy_from_slice(prefix))).chain(keys).collect()
    }
}
