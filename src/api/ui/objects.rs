//! Formats stored Kubernetes objects as YAML for the console. The page sends the pairs that it has read, so this module
//! never reads the store. A member and `decklog ui` both call it, off their async threads.

use prost::Message;

use crate::kubernetes::manifest::MAX_GROWTH;
use crate::kubernetes::{self, EncryptionKeys, Error, Object, to_yaml};
use crate::wire::EncodedKeyValue;
use crate::wire::console::decode_request::Form;
use crate::wire::console::{DecodeRequest, DecodeResponse};

/// Answers a request. If the object cannot be written in the requested form, the response has only the reason.
pub(crate) fn decode(request: &DecodeRequest) -> DecodeResponse {
    format(request).unwrap_or_else(|error| {
        let note = match error {
            // The usual message names a flag that the console lacks.
            Error::Encrypted(key) => format!(
                "it is encrypted with the key {key:?}; use kubectl, or a command with --encryption-provider-config"
            ),
            other => other.to_string(),
        };
        DecodeResponse { note, ..DecodeResponse::default() }
    })
}

/// Returns the most memory that `decode` can need for a request of this size.
pub(crate) fn max_memory_bytes(request: &DecodeRequest) -> usize {
    let [stored, live] =
        [&request.pair, &request.live].map(|pair| pair.as_ref().map_or(0, Message::encoded_len));
    // The tree is copied before fields are removed. The manifest of a CRD, which is stored as JSON, repeats parts of it.
    let is_protobuf = request
        .pair
        .iter()
        .flat_map(EncodedKeyValue::decode)
        .any(|pair| kubernetes::has_signature(&pair.value));
    let copies = if is_protobuf || matches!(request.form(), Form::Whole | Form::Comparable) {
        1
    } else {
        1 + MAX_GROWTH
    };
    (1 + copies) * kubernetes::max_tree_bytes(stored)
        + kubernetes::max_tree_bytes(live)
        + kubernetes::max_yaml_bytes(copies * stored)
}

fn format(request: &DecodeRequest) -> Result<DecodeResponse, Error> {
    let object = object_of(request.pair.as_ref())?;
    let yaml = match request.form() {
        Form::Whole => to_yaml(object.tree()),
        Form::Comparable => to_yaml(&object.to_comparable()),
        Form::Creation => to_yaml(&object.to_creation()?),
        Form::Replacement => to_yaml(&object.to_replacement(Some(&object_of(request.live.as_ref())?))?),
    }?;
    let note = object.flaw().map(Error::to_string).unwrap_or_default();
    Ok(DecodeResponse { yaml, note, is_secret: object.built_in_kind() == Some("Secret") })
}

fn object_of(pair: Option<&EncodedKeyValue>) -> Result<Object, Error> {
    let pair = pair.ok_or(Error::NoObject)?.decode().map_err(|error| Error::Damaged(error.to_string()))?;
    Object::decode(&pair, &EncryptionKeys::default())?.ok_or(Error::NoObject)
}
