//! Reads the objects that a Kubernetes API server has stored, for the commands and the console. Decklog never writes
//! such an object: a write behind the API server's back skips its validation, and can make controllers delete live
//! objects. `manifest` prepares objects for `kubectl` instead.
//!
//! The API server stores built-in kinds as protobuf, and custom resources as JSON. Either may be encrypted. An object is
//! decoded as it is stored, without the defaults and version conversions that the API server applies to each read.

mod encryption;
pub(crate) mod manifest;
pub(crate) mod paths;
mod protobuf;
mod schema;

use std::fmt;

use serde_json::Value;

use crate::wire::KeyValue;
pub use encryption::{ConfigError, EncryptionKeys};

const PROTOBUF_PREFIX: &[u8] = b"k8s\0";
/// How the JSON of a custom resource and of a built-in kind usually starts.
const JSON_PREFIXES: [&[u8]; 2] = [br#"{"apiVersion":""#, br#"{"kind":""#];
/// The most maps and lists in one object. A map of two stored bytes takes about 700 bytes of memory. The largest CRDs
/// have about 60,000.
const MAX_COLLECTIONS: usize = 100_000;
/// The longest YAML text of one object. Indentation can make it a hundred times as long as the stored value.
const MAX_YAML_BYTES: usize = 32 << 20;

/// Why a stored value cannot be shown, or cannot be written as a manifest. No message contains a part of a Secret.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    #[error("it is encrypted with the key {0:?}; pass the API server's --encryption-provider-config")]
    Encrypted(String),
    #[error("it is encrypted with the key {0:?}, which is not in the --encryption-provider-config")]
    MissingKey(String),
    #[error("the key {0:?} in the --encryption-provider-config is wrong, or the value is damaged")]
    WrongKey(String),
    #[error("it is encrypted with {0:?}, which only the API server can decrypt")]
    UnknownProvider(String),
    #[error("it has the content encoding or type {0:?}, which Kubernetes does not store")]
    UnknownEncoding(String),
    #[error("this version of Decklog does not know the kind {0:?}")]
    UnknownKind(String),
    #[error("this version of Decklog does not know field {number} of {message}")]
    UnknownField { message: &'static str, number: u32 },
    #[error("the field {0} is not valid UTF-8")]
    InvalidText(&'static str),
    #[error("it is damaged: {0}")]
    Damaged(String),
    #[error("it has too many parts, or they are nested too deeply")]
    TooComplex,
    #[error("it is not a Kubernetes object in protobuf or JSON")]
    NoObject,
    #[error(
        "replacing a PersistentVolume could erase its storage; change the live one with kubectl edit instead"
    )]
    ReplacesVolume,
    #[error(
        "its deletion has begun, and a replacement cannot cancel that; set the reclaim policy of any affected \
         volume to Retain, let the deletion finish, and then recreate the object"
    )]
    ReplacesTerminating,
    #[error("it was terminating, so its objects may be missing; choose an earlier restore point")]
    DeletingContents,
}

/// A decoded Kubernetes object.
#[derive(Clone, Debug)]
pub struct Object {
    /// A map whose `apiVersion` and `kind` are strings, and whose `metadata` is a map.
    tree: Value,
    flaws: Flaws,
}

/// The first field of an object that JSON cannot represent exactly, inside and outside of its `status`.
#[derive(Clone, Debug, Default)]
struct Flaws {
    in_status: Option<Error>,
    elsewhere: Option<Error>,
}

impl Error {
    /// Checks whether the value is still ciphertext.
    pub(crate) fn concerns_encryption(&self) -> bool {
        matches!(
            self,
            Self::Encrypted(_) | Self::MissingKey(_) | Self::WrongKey(_) | Self::UnknownProvider(_)
        )
    }
}

impl Object {
    /// Decodes a stored pair, and sets its `resourceVersion` to the mod revision as the API server does. Returns `None`
    /// for a value that is not in one of the API server's encodings.
    ///
    /// # Errors
    /// The value cannot be decrypted, is of an unknown kind, is damaged, or exceeds a limit.
    pub fn decode(pair: &KeyValue, keys: &EncryptionKeys) -> Result<Option<Self>, Error> {
        let mut object = match pair.value.strip_prefix(encryption::PREFIX) {
            Some(encrypted) => Self::from_plaintext(&keys.decrypt(&pair.key, encrypted)?)?,
            None => Self::from_plaintext(&pair.value)?,
        };
        if let Some(object) = &mut object {
            object.tree["metadata"]["resourceVersion"] = pair.mod_revision.to_string().into();
        }
        Ok(object)
    }

    /// Returns the object as `kubectl get -o json --show-managed-fields` prints it.
    pub fn tree(&self) -> &Value {
        &self.tree
    }

    /// Returns why the tree is not a faithful Kubernetes object: it has an unknown field, which appears under its
    /// number, or text that is not UTF-8.
    pub fn flaw(&self) -> Option<&Error> {
        self.flaws.elsewhere.as_ref().or(self.flaws.in_status.as_ref())
    }

    /// Returns the tree without the fields that change with every write, for diffs.
    pub(crate) fn to_comparable(&self) -> Value {
        let mut tree = self.tree.clone();
        remove(&mut tree, "/metadata", &["managedFields", "resourceVersion"]);
        tree
    }

    pub(crate) fn kind(&self) -> &str {
        self.text("/kind")
    }

    /// Returns the kind, unless the object is a custom resource. Those may also be called `Service` or `Job`.
    pub(crate) fn built_in_kind(&self) -> Option<&str> {
        schema::is_built_in(self.text("/apiVersion")).then(|| self.kind())
    }

    pub(crate) fn is_terminating(&self) -> bool {
        self.tree["metadata"]["deletionTimestamp"].is_string()
    }

    /// Returns the field manager that wrote this version, if it is the only one with a new timestamp in
    /// `managedFields`. `previous` is `None` for an object's first version. Clients choose their manager's name, so it
    /// is only a hint.
    pub(crate) fn writer(&self, previous: Option<&Self>) -> Option<&str> {
        let earlier = previous.map_or(&[][..], |previous| previous.list("/metadata/managedFields"));
        let is_same = |one: &Value, other: &Value| {
            ["manager", "operation", "subresource", "time"].iter().all(|field| one[field] == other[field])
        };
        let entries = self.list("/metadata/managedFields").iter();
        let changed = entries.filter(|entry| !earlier.iter().any(|other| is_same(entry, other)));
        let mut managers = changed.filter_map(|entry| entry["manager"].as_str());
        managers.next().filter(|first| managers.all(|other| other == *first))
    }

    /// Returns the string at a JSON pointer, or an empty one.
    fn text(&self, pointer: &str) -> &str {
        self.tree.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns the list at a JSON pointer, or an empty one.
    fn list(&self, pointer: &str) -> &[Value] {
        self.tree.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }

    fn from_plaintext(value: &[u8]) -> Result<Option<Self>, Error> {
        if let Some(envelope) = value.strip_prefix(PROTOBUF_PREFIX) {
            return protobuf::decode(envelope).map(Some);
        }
        let tree = match parse_json(value) {
            Ok(tree) => tree,
            Err(error) if JSON_PREFIXES.iter().any(|prefix| value.starts_with(prefix)) => return Err(error),
            Err(_) => return Ok(None),
        };
        let is_object =
            tree["apiVersion"].is_string() && tree["kind"].is_string() && tree["metadata"].is_object();
        Ok(is_object.then(|| Self { tree, flaws: Flaws::default() }))
    }
}

/// Checks whether a value starts as only those of an API server do. Its JSON can only be recognized by the key.
pub(crate) fn has_signature(value: &[u8]) -> bool {
    value.starts_with(PROTOBUF_PREFIX) || value.starts_with(encryption::PREFIX)
}

/// Returns the most memory that the tree of a stored value of this size can take. Anything but a map grows at most 40
/// times.
pub(crate) fn max_tree_bytes(stored_bytes: usize) -> usize {
    (stored_bytes / 2).min(MAX_COLLECTIONS) * 700 + stored_bytes * 40
}

/// Returns the most memory that the YAML of a stored value of this size can take. A growing text has up to twice its
/// length allocated.
pub(crate) fn max_yaml_bytes(stored_bytes: usize) -> usize {
    2 * (stored_bytes * 256).min(MAX_YAML_BYTES)
}

/// Removes fields from the map at a JSON pointer, if there is one.
fn remove(tree: &mut Value, pointer: &str, names: &[&str]) {
    if let Some(Value::Object(map)) = tree.pointer_mut(pointer) {
        map.retain(|name, _| !names.contains(&name.as_str()));
    }
}

/// Parses JSON within the limits of an object. serde_json limits its depth to 128.
pub(crate) fn parse_json(text: &[u8]) -> Result<Value, Error> {
    parse_json_within(text, &mut { MAX_COLLECTIONS })
}

/// Parses JSON after subtracting its maps and lists from `collections_left`.
fn parse_json_within(text: &[u8], collections_left: &mut usize) -> Result<Value, Error> {
    let (mut bytes, mut is_in_string) = (text.iter(), false);
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            b'{' | b'[' if !is_in_string => count_collection(collections_left)?,
            _ => {}
        }
    }
    serde_json::from_slice(text).map_err(|error| match error.to_string() {
        text if text.starts_with("recursion limit") => Error::TooComplex,
        text => Error::Damaged(text),
    })
}

fn count_collection(collections_left: &mut usize) -> Result<(), Error> {
    *collections_left = collections_left.checked_sub(1).ok_or(Error::TooComplex)?;
    Ok(())
}

/// Formats a tree as one YAML document. Strings that kubectl's YAML 1.1 parser would take for another type are quoted,
/// and control characters are escaped.
///
/// # Errors
/// `TooComplex` if the text would be too long.
pub fn to_yaml(tree: &Value) -> Result<String, Error> {
    let mut text = LimitedText::default();
    // Long lines are not folded, so that a search finds them whole.
    let options = serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX };
    serde_saphyr::to_fmt_writer_with_options(&mut text, tree, options).or(Err(Error::TooComplex))?;
    Ok(text.0)
}

#[derive(Default)]
struct LimitedText(String);

impl fmt::Write for LimitedText {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if self.0.len() + text.len() > MAX_YAML_BYTES {
            return Err(fmt::Error);
        }
        self.0.push_str(text);
        Ok(())
    }
}
