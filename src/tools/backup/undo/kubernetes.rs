//! What `decklog restore --into` knows about the keys and values of Kubernetes.
//!
//! Below its root, the API server keeps an object of a namespace under one of these keys:
//!
//! | key | objects |
//! | --- | --- |
//! | `RESOURCE/NAMESPACE/NAME` | those of a built-in resource |
//! | `services/specs/NAMESPACE/NAME`, `services/endpoints/NAMESPACE/NAME` | Services and Endpoints |
//! | `GROUP/PLURAL/NAMESPACE/NAME` | those of a custom resource, whose group always has a dot |
//!
//! The key of an object without a namespace lacks that part. No name has a slash.

use std::collections::BTreeMap;

use bytes::Bytes;
use chrono::{DateTime, SecondsFormat};
use prost::Message;
use serde_json::{Value, json};

use super::super::restore_report::RestoreReport;
use super::super::shown;
use crate::wire::KeyValue;

/// The default of `--etcd-prefix`, and the two values that it has in OpenShift.
const ROOTS: [&str; 3] = ["/registry/", "/kubernetes.io/", "/openshift.io/"];
/// The beginnings of values that identify an object below any other root: protobuf, encrypted, and a custom resource.
const MARKS: [&str; 3] = ["k8s\0", "k8s:enc:", r#"{"apiVersion":"#];
const ADVICE: [&str; 2] = [
    "Stop every kube-controller-manager during the restore. Otherwise, its garbage collector deletes objects \
     whose owners have not been restored yet.",
    "Events are skipped. PersistentVolumes, CRDs and Service IP allocations are cluster-scoped and are not \
     restored. If another Service has taken a restored Service's IP, both will have that IP.",
];

/// The name of a namespace.
#[derive(Clone, Copy)]
pub(super) struct Namespace<'a>(pub &'a str);

/// The place of an object in its namespace.
pub(super) struct Place<'k> {
    pub namespace: &'k [u8],
    /// Such as `pods`, `services/specs` or `example.com/things`.
    pub resource: &'k [u8],
    /// The key without the object's name.
    pub folder: &'k [u8],
}

/// Whether Kubernetes has begun to delete an object.
#[derive(Debug, PartialEq)]
pub(super) enum Phase {
    Active,
    /// With the time of the request to delete it.
    Terminating(String),
    /// The value is encrypted, or in an unknown encoding.
    Unknown,
}

/// `runtime.Unknown`, which wraps each object in protobuf. This and the next messages have only the fields used here.
#[derive(Message)]
struct Envelope {
    #[prost(message, optional, tag = "2")]
    object: Option<Object>,
}

#[derive(Message)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<ObjectMeta>,
}

#[derive(Message)]
struct ObjectMeta {
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<Time>,
    #[prost(int64, tag = "10")]
    deletion_grace_period_seconds: i64,
}

#[derive(Message)]
struct Time {
    #[prost(int64, tag = "1")]
    seconds: i64,
}

impl Namespace<'_> {
    /// Whether this is the key of the Namespace itself.
    pub fn is_at(self, key: &[u8]) -> bool {
        namespace_at(key) == Some(self.0.as_bytes())
    }

    /// `None` for an event, and for all that is outside the namespace.
    pub fn place_of(self, key: &[u8]) -> Option<Place<'_>> {
        Place::of(key).filter(|place| place.namespace == self.0.as_bytes())
    }

    /// Counts the objects to put back by their resource, and says what else the operator must know.
    pub fn describe<'k>(self, keys: impl Iterator<Item = &'k Bytes>, report: RestoreReport) {
        let mut counts = BTreeMap::<&[u8], usize>::new();
        for key in keys {
            let own = self.is_at(key).then_some(&b"namespaces"[..]);
            if let Some(resource) = own.or(self.place_of(key).map(|place| place.resource)) {
                *counts.entry(resource).or_default() += 1;
            }
        }
        if counts.is_empty() {
            return;
        }
        report.note("Objects to restore, by resource:");
        for (resource, objects) in counts.into_iter().map(|(resource, count)| (shown(resource), count)) {
            let text = format!("{objects:8}  {resource}");
            report.line("resource", &text, json!({ "resource": resource, "objects": objects }));
        }
        ADVICE.into_iter().for_each(|text| report.note(text));
    }
}

impl<'k> Place<'k> {
    /// `None` for an event, and for all that is outside any namespace.
    pub fn of(key: &'k [u8]) -> Option<Self> {
        let path = below_root(key)?;
        let parts: Vec<&[u8]> = path.splitn(5, |byte| *byte == b'/').collect();
        let (namespace, name) = match parts[..] {
            // OpenShift keeps objects without a namespace in folders such as `oauth/clients`.
            [b"events" | b"services" | b"oauth" | b"registry", _, _] => return None,
            [resource, namespace, name] if !resource.contains(&b'.') => (namespace, name),
            [b"services", b"specs" | b"endpoints", namespace, name] => (namespace, name),
            [group, _, namespace, name] if group.contains(&b'.') => (namespace, name),
            _ => return None,
        };
        Some(Self {
            namespace,
            resource: &path[..path.len() - name.len() - namespace.len() - 2],
            folder: &key[..key.len() - name.len()],
        })
    }
}

impl Phase {
    /// The pairs of other programs count as active.
    pub fn of_pair(KeyValue { key, value, .. }: &KeyValue) -> Self {
        let is_object =
            below_root(key).is_some() || MARKS.iter().any(|mark| value.starts_with(mark.as_bytes()));
        if is_object { Self::of(value) } else { Self::Active }
    }

    /// The API server stores protobuf, but JSON for custom resources, or if `--storage-media-type` says so.
    pub fn of(value: &[u8]) -> Self {
        let deletion = match value.strip_prefix(b"k8s\0") {
            Some(encoded) => deletion_in_protobuf(encoded),
            None => deletion_in_json(value),
        };
        deletion.map_or(Self::Unknown, |time| time.map_or(Self::Active, Self::Terminating))
    }
}

/// The name in the key of a Namespace.
pub(super) fn namespace_at(key: &[u8]) -> Option<&[u8]> {
    below_root(key)?.strip_prefix(b"namespaces/")
}

/// The prefixes of the keys of all Namespaces.
pub(super) fn namespace_prefixes() -> [Bytes; 3] {
    ROOTS.map(|root| format!("{root}namespaces/").into())
}

/// Counts the values that may hide a `deletionTimestamp`.
pub(super) fn warn_of_unknown_phases<'p>(pairs: impl Iterator<Item = &'p KeyValue>, report: RestoreReport) {
    let values = pairs.filter(|pair| Phase::of_pair(pair) == Phase::Unknown).count();
    if values > 0 {
        report.note(&format!(
            "Warning: values that are encrypted or in an unknown encoding: {values}. If any of these objects \
             was terminating at that restore point, Kubernetes will delete it again."
        ));
    }
}

/// Names the key of each encrypted value. One value that the API server cannot decrypt fails each list of its resource.
pub(super) fn warn_of_encryption<'p>(pairs: impl Iterator<Item = &'p KeyValue>, report: RestoreReport) {
    let mut counts = BTreeMap::<_, usize>::new();
    pairs.filter_map(|pair| encryption_of(&pair.value)).for_each(|it| *counts.entry(it).or_default() += 1);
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

fn below_root(key: &[u8]) -> Option<&[u8]> {
    ROOTS.iter().find_map(|root| key.strip_prefix(root.as_bytes()))
}

/// The provider and the name of its key. Such a value begins with `k8s:enc:PROVIDER:VERSION:NAME:`.
fn encryption_of(value: &[u8]) -> Option<(String, String)> {
    let parts: Vec<&[u8]> = value.strip_prefix(b"k8s:enc:")?.splitn(4, |byte| *byte == b':').collect();
    let [provider, _version, name, _ciphertext] = parts[..] else { return None };
    Some((shown(provider), shown(name)))
}

/// `None` if this is no object, and `Some(None)` if nobody has asked to delete it.
fn deletion_in_protobuf(encoded: &[u8]) -> Option<Option<String>> {
    let metadata = Envelope::decode(encoded).ok()?.object?.metadata?;
    let grace_seconds = metadata.deletion_grace_period_seconds;
    Some(metadata.deletion_timestamp.map(|time| time_of_request(time.seconds, grace_seconds)))
}

fn deletion_in_json(value: &[u8]) -> Option<Option<String>> {
    let object: Value = serde_json::from_slice(value).ok()?;
    let metadata = object.get("metadata")?;
    let Some(time) = metadata["deletionTimestamp"].as_str() else { return Some(None) };
    let grace_seconds = metadata["deletionGracePeriodSeconds"].as_i64().unwrap_or(0);
    Some(Some(time_of_request(DateTime::parse_from_rfc3339(time).ok()?.timestamp(), grace_seconds)))
}

/// A `deletionTimestamp` is the end of the grace period, which begins with the request.
fn time_of_request(timestamp_seconds: i64, grace_seconds: i64) -> String {
    let time = DateTime::from_timestamp(timestamp_seconds.saturating_sub(grace_seconds), 0);
    time.unwrap_or_default().to_rfc3339_opts(SecondsFormat::Secs, true)
}
