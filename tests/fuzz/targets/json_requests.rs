//! A transaction as JSON, which the gateway encodes as protobuf.

use std::sync::LazyLock;

use decklog::internal::api::encode_json;
use decklog::internal::wire::DESCRIPTORS;
use decklog::internal::wire::etcdserverpb::TxnRequest;
use prost::Message;
use prost_reflect::{DescriptorPool, MessageDescriptor};

static TXN: LazyLock<MessageDescriptor> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(DESCRIPTORS).expect("the descriptors come from the build");
    pool.get_message_by_name("etcdserverpb.TxnRequest").expect("the message exists")
});

pub fn seeds() -> Vec<Vec<u8>> {
    let txn = r#"{"compare":[{"key":"YWJj","target":"MOD","result":1,"mod_revision":"-7"}],
        "success":[{"requestPut":{"key":"YQ==","value":"_-8\n","lease":1e3,"prev_kv":true}}],
        "failure":[{"request_txn":{"success":[{"request_range":{"key":null,"new":[{}]}}]}}]}"#;
    vec![txn.into()]
}

pub fn run(input: &[u8]) -> bool {
    let Ok(encoded) = encode_json(&TXN, input) else { return false };
    if let Err(error) = TxnRequest::decode(encoded.as_slice()) {
        assert!(error.to_string().contains("recursion limit"), "the encoded message is invalid: {error}");
    }
    true
}
