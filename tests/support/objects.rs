//! Builds values as a Kubernetes API server stores them, for tests that need damaged or unusual ones.

use prost::encoding;

/// Encodes a protobuf field that holds a string, bytes or a message.
pub fn field(number: u32, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut encoded = Vec::new();
    encoding::bytes::encode(number, &content.as_ref().to_vec(), &mut encoded);
    encoded
}

/// Encodes an entry of a protobuf map.
pub fn entry(number: u32, key: &str, value: impl AsRef<[u8]>) -> Vec<u8> {
    field(number, [field(1, key), field(2, value)].concat())
}

/// Encodes an object of the core group with the name `a`. `metadata` and `fields` are its other encoded fields.
pub fn stored(kind: &str, metadata: &[Vec<u8>], fields: &[Vec<u8>]) -> Vec<u8> {
    let object = [field(1, [field(1, "a"), metadata.concat()].concat()), fields.concat()].concat();
    [b"k8s\0".to_vec(), field(1, [field(1, "v1"), field(2, kind)].concat()), field(2, object)].concat()
}

/// Encodes the `managedFields` entry of a manager that wrote this many seconds after 1970.
pub fn manager(name: &str, seconds: u8) -> Vec<u8> {
    let owned = field(7, field(1, r#"{"f:data":{".":{}}}"#));
    field(17, [field(1, name), field(2, "Update"), field(4, [8, seconds]), owned].concat())
}
