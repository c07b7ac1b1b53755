//! Decodes the metadata of a Kubernetes object from its stored value.
//!
//! The API server stores objects as protobuf, except that it uses JSON for custom resources or if
//! `--storage-media-type` selects it.

use std::collections::BTreeMap;

use jiff::Timestamp;
use prost::Message;
use serde_json::Value;

pub(super) const PROTOBUF_PREFIX: &[u8] = b"k8s\0";

/// The metadata fields that determine whether Kubernetes deletes an object.
pub(super) struct Metadata {
    pub uid: String,
    /// The kind and name of each owner, by its UID.
    pub owners: BTreeMap<String, String>,
    /// When the object's deletion was requested, in RFC 3339 format. `None` if it is not terminating.
    pub terminating_since: Option<String>,
}

/// Kubernetes' `runtime.Unknown` message, which wraps every protobuf object. The messages in this file declare only the
/// fields that are needed.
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
    #[prost(string, tag = "5")]
    uid: String,
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<Time>,
    #[prost(int64, tag = "10")]
    deletion_grace_period_seconds: i64,
    #[prost(message, repeated, tag = "13")]
    owner_references: Vec<OwnerReference>,
}

#[derive(Message)]
struct Time {
    #[prost(int64, tag = "1")]
    seconds: i64,
}

#[derive(Message)]
struct OwnerReference {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "3")]
    name: String,
    #[prost(string, tag = "4")]
    uid: String,
}

impl Metadata {
    /// Decodes the metadata of a stored Kubernetes object. Returns `None` if the value is encrypted, in an unknown
    /// encoding, or not an object.
    pub fn decode(value: &[u8]) -> Option<Self> {
        match value.strip_prefix(PROTOBUF_PREFIX) {
            Some(encoded) => Self::from_protobuf(encoded),
            None => Self::from_json(value),
        }
    }

    fn from_protobuf(encoded: &[u8]) -> Option<Self> {
        let metadata = Envelope::decode(encoded).ok()?.object?.metadata?;
        let grace_seconds = metadata.deletion_grace_period_seconds;
        let owners = metadata.owner_references.into_iter();
        Some(Self {
            uid: metadata.uid,
            owners: owners.map(|owner| (owner.uid, format!("{} {}", owner.kind, owner.name))).collect(),
            terminating_since: metadata
                .deletion_timestamp
                .map(|time| time_of_request(time.seconds, grace_seconds)),
        })
    }

    fn from_json(value: &[u8]) -> Option<Self> {
        let object: Value = serde_json::from_slice(value).ok()?;
        let metadata = object.get("metadata")?;
        let text = |field: &Value| field.as_str().unwrap_or_default().to_owned();
        let owners =
            metadata["ownerReferences"].as_array().into_iter().flatten().map(|owner| {
                (text(&owner["uid"]), format!("{} {}", text(&owner["kind"]), text(&owner["name"])))
            });
        let deletion = metadata["deletionTimestamp"].as_str().map(str::parse::<Timestamp>);
        let grace_seconds = metadata["deletionGracePeriodSeconds"].as_i64().unwrap_or(0);
        Some(Self {
            uid: text(&metadata["uid"]),
            owners: owners.collect(),
            terminating_since: deletion
                .transpose()
                .ok()?
                .map(|time| time_of_request(time.as_second(), grace_seconds)),
        })
    }
}

/// Returns when an object's deletion was requested. The `deletionTimestamp` is the end of the grace period, which
/// starts with the request.
fn time_of_request(timestamp_seconds: i64, grace_seconds: i64) -> String {
    Timestamp::from_second(timestamp_seconds.saturating_sub(grace_seconds)).unwrap_or_default().to_string()
}
