//! What `decklog restore --into` knows about the keys and values of Kubernetes.
//!
//! Below its key prefix (the *root*), the API server stores a namespaced object under one of these keys:
//!
//! | key | objects |
//! | --- | --- |
//! | `RESOURCE/NAMESPACE/NAME` | those of a built-in resource |
//! | `services/specs/NAMESPACE/NAME`, `services/endpoints/NAMESPACE/NAME` | Services and Endpoints |
//! | `GROUP/PLURAL/NAMESPACE/NAME` | those of a custom resource, whose group always has a dot |
//!
//! The key of a cluster-scoped object has no `NAMESPACE` part. No name contains a slash.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::json;

use super::super::escape_bytes;
use super::super::restore_report::RestoreReport;
use super::metadata::{Metadata, PROTOBUF_PREFIX};
use crate::wire::KeyValue;

/// The default value of the API server's `--etcd-prefix`, and the two values that OpenShift uses.
const ROOTS: [&str; 3] = ["/registry/", "/kubernetes.io/", "/openshift.io/"];
const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";
/// How CBOR and YAML values start. An API server can be configured to store these encodings, but other applications use
/// them too.
const RARE_ENCODING_PREFIXES: [&[u8]; 2] = [b"\xd9\xd9\xf7", b"apiVersion: "];
const ADVICE: [&str; 2] = [
    "Stop every kube-controller-manager during the restore. Otherwise, its garbage collector deletes objects \
     whose owners have not been restored yet.",
    "Events are skipped. PersistentVolumes, CRDs and Service IP allocations are cluster-scoped and are not \
     restored. If another Service has taken a restored Service's IP, both will have that IP.",
];

/// The name of a namespace.
#[derive(Clone, Copy)]
pub(super) struct Namespace<'a>(pub &'a str);

/// The parts of the key of a namespaced Kubernetes object.
pub(super) struct ObjectPath<'k> {
    pub namespace: &'k [u8],
    /// The object's resource, such as `pods`, `services/specs` or `example.com/things`.
    pub resource: &'k [u8],
    /// The key without the object's name.
    pub prefix: &'k [u8],
}

/// Whether Kubernetes has started to delete an object.
#[derive(Debug, PartialEq)]
pub(super) enum Phase {
    Active,
    /// The object is being deleted. Holds the time at which its deletion was requested.
    Terminating(String),
    /// The value is encrypted, or in an unknown encoding.
    Unknown,
}

impl Namespace<'_> {
    /// Checks whether `key` is the key of this Namespace object itself.
    pub fn is_namespace_key(self, key: &[u8]) -> bool {
        namespace_name(key) == Some(self.0.as_bytes())
    }

    /// Parses the key of an object in this namespace. Returns `None` for events and for keys outside the namespace.
    pub fn path_of(self, key: &[u8]) -> Option<ObjectPath<'_>> {
        ObjectPath::of(key).filter(|path| path.namespace == self.0.as_bytes())
    }

    /// Reports the number of objects to restore per resource, followed by advice for the operator.
    pub fn describe<'k>(self, keys: impl Iterator<Item = &'k Bytes>, report: RestoreReport) {
        let mut counts = BTreeMap::<&[u8], usize>::new();
        for key in keys {
            let namespace_resource = self.is_namespace_key(key).then_some(&b"namespaces"[..]);
            if let Some(resource) = namespace_resource.or(self.path_of(key).map(|path| path.resource)) {
                *counts.entry(resource).or_default() += 1;
            }
        }
        if counts.is_empty() {
            return;
        }
        report.note("Objects to restore, by resource:");
        for (resource, objects) in counts.into_iter().map(|(resource, count)| (escape_bytes(resource), count))
        {
            let text = format!("{objects:8}  {resource}");
            report.line("resource", &text, json!({ "resource": resource, "objects": objects }));
        }
        ADVICE.into_iter().for_each(|text| report.note(text));
    }
}

impl<'k> ObjectPath<'k> {
    /// Parses the key of a namespaced object. Returns `None` for events and for keys outside any namespace.
    pub fn of(key: &'k [u8]) -> Option<Self> {
        let path = below_root(key)?;
        let parts: Vec<&[u8]> = path.splitn(5, |byte| *byte == b'/').collect();
        let (namespace, name) = match parts[..] {
            // These keys have the form `RESOURCE/NAMESPACE/NAME`, but are not restored with a namespace. Events are
            // skipped, and the others are not namespaced. For example, OpenShift stores cluster-scoped objects under
            // prefixes such as `oauth/clients`.
            [b"events" | b"services" | b"oauth" | b"registry", _, _] => return None,
            [resource, namespace, name] if !resource.contains(&b'.') => (namespace, name),
            [b"services", b"specs" | b"endpoints", namespace, name] => (namespace, name),
            [group, _, namespace, name] if group.contains(&b'.') => (namespace, name),
            _ => return None,
        };
        Some(Self {
            namespace,
            resource: &path[..path.len() - name.len() - namespace.len() - 2],
            prefix: &key[..key.len() - name.len()],
        })
    }
}

impl Phase {
    /// Determines whether the Kubernetes object in a key-value pair is being deleted. Pairs that do not belong to
    /// Kubernetes count as active.
    pub fn of_pair(pair: &KeyValue) -> Self {
        if may_be_object(pair) { Self::of(&pair.value) } else { Self::Active }
    }

    pub fn of(value: &[u8]) -> Self {
        let Some(metadata) = Metadata::decode(value) else { return Self::Unknown };
        metadata.terminating_since.map_or(Self::Active, Self::Terminating)
    }
}

/// Decodes the metadata of a Kubernetes object. Returns `None` for other applications' pairs, and for values that
/// cannot be decoded.
pub(super) fn metadata_of(pair: &KeyValue) -> Option<Metadata> {
    may_be_object(pair).then(|| Metadata::decode(&pair.value)).flatten()
}

/// Checks whether a value starts with an encoding that an API server writes, without decoding it. The key alone is not
/// enough, because other applications also use `/registry/`.
pub(super) fn has_kubernetes_encoding(KeyValue { key, value, .. }: &KeyValue) -> bool {
    let is_rare = RARE_ENCODING_PREFIXES.iter().any(|prefix| value.starts_with(prefix));
    value.starts_with(PROTOBUF_PREFIX)
        || value.starts_with(ENCRYPTED_PREFIX)
        || (is_rare && below_root(key).is_some())
}

pub(super) fn is_pod(key: &[u8]) -> bool {
    ObjectPath::of(key).is_some_and(|path| path.resource == b"pods")
}

/// Recognizes a PersistentVolume by the last two components of its key, because `--etcd-prefix` can be any path. Objects
/// in a namespace named `persistentvolumes` also match, which only causes them to be skipped and reported.
pub(super) fn is_persistent_volume(pair: &KeyValue) -> bool {
    let parent = pair.key.rsplit(|byte| *byte == b'/').nth(1);
    parent.is_some_and(|parent| parent == b"persistentvolumes") && may_be_object(pair)
}

/// Checks whether a key is below a default Kubernetes prefix, but has a value that no API server can have written.
pub(super) fn is_foreign_value(pair: &KeyValue) -> bool {
    below_root(&pair.key).is_some() && !has_kubernetes_encoding(pair) && metadata_of(pair).is_none()
}

/// Returns the namespace's name if `key` is the key of a Namespace object.
pub(super) fn namespace_name(key: &[u8]) -> Option<&[u8]> {
    below_root(key)?.strip_prefix(b"namespaces/")
}

/// Returns the key prefixes under which Namespace objects are stored, one for each known API server prefix.
pub(super) fn namespace_prefixes() -> [Bytes; 3] {
    ROOTS.map(|root| format!("{root}namespaces/").into())
}

/// Warns about Kubernetes values that cannot be decoded, because they may hide a `deletionTimestamp` or an owner.
pub(super) fn warn_of_unknown_phases<'p>(pairs: impl Iterator<Item = &'p KeyValue>, report: RestoreReport) {
    let values = pairs.filter(|pair| Phase::of_pair(pair) == Phase::Unknown).count();
    if values > 0 {
        report.note(&format!(
            "Warning: values that are encrypted or in an unknown encoding: {values}. If any of these objects \
             was terminating at that restore point, or has lost its owner, Kubernetes will delete it again."
        ));
    }
}

/// Warns about encrypted values, listing the encryption keys that they need. A single value that the API server cannot
/// decrypt makes every list of its resource fail.
pub(super) fn warn_of_encryption<'p>(pairs: impl Iterator<Item = &'p KeyValue>, report: RestoreReport) {
    let mut counts = BTreeMap::<_, usize>::new();
    pairs
        .filter_map(|pair| encryption_of(&pair.value))
        .for_each(|encryption| *counts.entry(encryption).or_default() += 1);
    for ((provider, name), values) in counts {
        let kind = if provider == "kms" { "provider" } else { "key" };
        let text = format!(
            "Warning: values that are encrypted with the {provider} {kind} \"{name}\": {values}. Every API server \
             needs that {kind} in its --encryption-provider-config. Otherwise it cannot list their resource at all, \
             and stays unready after a restart, until you delete them with etcdctl del."
        );
        report.line("encrypted", &text, json!({ "provider": provider, "name": name, "values": values }));
    }
}

/// Checks whether a key-value pair may be a Kubernetes object. With a custom `--etcd-prefix`, only the value can show
/// this. A custom resource's fields are sorted, so nearly all start with `apiVersion`. Other JSON objects are
/// recognized by the `managedFields` that an API server adds.
fn may_be_object(pair: &KeyValue) -> bool {
    const MANAGED_FIELDS: &[u8] = br#""managedFields":[{"#;
    let value = &pair.value;
    below_root(&pair.key).is_some()
        || has_kubernetes_encoding(pair)
        || value.starts_with(br#"{"apiVersion":"#)
        || (value.starts_with(b"{\"")
            && value.windows(MANAGED_FIELDS.len()).any(|part| part == MANAGED_FIELDS))
}

fn below_root(key: &[u8]) -> Option<&[u8]> {
    ROOTS.iter().find_map(|root| key.strip_prefix(root.as_bytes()))
}

/// Returns the encryption provider and key name of an encrypted Kubernetes value, which starts with
/// `k8s:enc:PROVIDER:VERSION:NAME:`.
fn encryption_of(value: &[u8]) -> Option<(String, String)> {
    let parts: Vec<&[u8]> = value.strip_prefix(ENCRYPTED_PREFIX)?.splitn(4, |byte| *byte == b':').collect();
    let [provider, _version, name, _ciphertext] = parts[..] else { return None };
    Some((escape_bytes(provider), escape_bytes(name)))
}
