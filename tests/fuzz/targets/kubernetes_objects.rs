//! Values that a Kubernetes API server has stored. An accepted object is also printed and turned into manifests.

use decklog::internal::kubernetes::{EncryptionKeys, Object, to_yaml};
use decklog::internal::wire::KeyValue;

use super::objects::{entry, field, manager, stored};

pub fn seeds() -> Vec<Vec<u8>> {
    let metadata = [entry(11, "app", "web"), field(14, "example.com/keep"), manager("kubectl", 7)];
    let limits = field(8, entry(1, "cpu", field(1, "500m")));
    let probe = field(10, field(1, field(3, field(1, [8, 0, 16, 80]))));
    let container = [field(1, "web"), field(2, "image"), limits, probe].concat();
    let definition = br#"{"apiVersion":"apiextensions.k8s.io/v1beta1","kind":"CustomResourceDefinition","metadata":{},
        "spec":{"versions":[{}],"additionalPrinterColumns":[{"JSONPath":"."}],"conversion":{"webhookClientConfig":{}}}}"#;
    vec![
        stored("Pod", &metadata, &[field(2, field(2, container)), field(3, field(1, "Running"))]),
        stored("Secret", &metadata, &[entry(2, "password", [0, 255]), field(3, "Opaque")]),
        stored("PersistentVolume", &[], &[field(2, field(4, field(4, "uid")))]),
        definition.to_vec(),
    ]
}

pub fn run(input: &[u8]) -> bool {
    let pair = KeyValue { value: input.to_vec().into(), ..KeyValue::default() };
    let Ok(Some(object)) = Object::decode(&pair, &EncryptionKeys::default()) else { return false };
    let trees = [Ok(object.tree().clone()), object.to_creation(), object.to_replacement(Some(&object))];
    for text in trees.into_iter().flatten().flat_map(|tree| to_yaml(&tree)) {
        assert!(!text.contains(|letter: char| letter.is_control() && !"\t\n".contains(letter)), "{text:?}");
    }
    true
}
