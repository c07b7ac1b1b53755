//! Compares the decoder of Kubernetes objects with a real API server, with Kubernetes' own serialization fixtures, and with
//! the YAML parser of kubectl.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine};
use decklog::internal::kubernetes::{EncryptionKeys, Error, Object, to_yaml};
use decklog::internal::wire::KeyValue;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::ApiServer;
use crate::support::captured::{CapturedProcess, Output};
use crate::support::peers::{peer_or_skip, peers_directory, skip};
use crate::support::seeds;
use crate::support::server::{Server, decklog_program};
use crate::support::until::{LIMIT, until};

/// The fields in which a stored object differs from the API server's response, by kind.
const DIFFERENCES: [(&str, &str); 11] = [
    // Defaults that the API server applies when it reads.
    ("Job", "/metadata/labels"),
    ("PersistentVolumeClaim", "/status/phase"),
    ("StatefulSet", "/spec/volumeClaimTemplates/apiVersion"),
    ("StatefulSet", "/spec/volumeClaimTemplates/kind"),
    // Kinds that are stored in an older version than the preferred one.
    ("DeviceClass", "/apiVersion"),
    ("MutatingAdmissionPolicy", "/apiVersion"),
    ("MutatingAdmissionPolicyBinding", "/apiVersion"),
    ("ResourceClaim", "/apiVersion"),
    ("ResourceClaimTemplate", "/apiVersion"),
    ("ResourceSlice", "/apiVersion"),
    ("VolumeAttributesClass", "/apiVersion"),
];
/// Alpha versions that the tested API server stores, but that the schema's newer Kubernetes has removed.
const REMOVED_KINDS: [&str; 2] = ["PodCertificateRequest", "StorageVersionMigration"];
/// Pieces of strings that YAML parsers may misread.
const PIECES: [&str; 60] = [
    "yes",
    "on",
    "No",
    "y",
    "null",
    "~",
    "0123",
    "1e3",
    "0x1F",
    "0o7",
    "0b1",
    "1_0",
    "1:30",
    ".5",
    ".inf",
    ".NaN",
    "+",
    "-",
    "2001-01-01",
    "T00:00:00Z",
    "<<",
    "=",
    "---",
    "...",
    "- ",
    ": ",
    ":",
    " #",
    "#",
    "?",
    "!",
    "&a",
    "*a",
    "|",
    ">",
    "%",
    "@",
    "[",
    "{",
    ",",
    "'",
    "\"",
    "\\",
    " ",
    "  ",
    "\t",
    "\n",
    "\n\n",
    "\r\n",
    "\0",
    "\x1b[31m",
    "\x7f",
    "\u{85}",
    "\u{9b}",
    "\u{a0}",
    "\u{2028}",
    "\u{feff}",
    "\u{1f600}",
    "é",
    "word",
];

fn run(command: &mut Command) -> Output {
    CapturedProcess::run(command, "", LIMIT).expect("the command ends")
}

fn stdout(command: &mut Command) -> String {
    let output = run(command);
    assert_eq!(output.code, Some(0), "{command:?}: {}", output.stderr_text());
    output.stdout_text()
}

/// Returns the objects in a YAML text as kubectl reads them.
fn parse_with(kubectl: &Path, yaml: &str) -> Vec<Value> {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    fs::write(&file, yaml).expect("the file can be written");
    let flags = [
        "patch",
        "--local",
        "--type=json",
        "--patch=[]",
        "--show-managed-fields",
        "--output=json",
        "--filename",
    ];
    let json = stdout(Command::new(kubectl).args(flags).arg(file.path()).env("KUBECONFIG", "/dev/null"));
    serde_json::Deserializer::from_str(&json)
        .into_iter()
        .map(|object| object.expect("kubectl prints JSON"))
        .collect()
}

/// Returns the paths at which two trees differ, without list indices.
fn differences(ours: Option<&Value>, theirs: Option<&Value>, path: &str) -> BTreeSet<String> {
    match (ours, theirs) {
        (Some(Value::Object(ours)), Some(Value::Object(theirs))) => {
            let names: BTreeSet<_> = ours.keys().chain(theirs.keys()).collect();
            names
                .into_iter()
                .flat_map(|name| differences(ours.get(name), theirs.get(name), &format!("{path}/{name}")))
                .collect()
        }
        (Some(Value::Array(ours)), Some(Value::Array(theirs))) if ours.len() == theirs.len() => ours
            .iter()
            .zip(theirs)
            .flat_map(|(ours, theirs)| differences(Some(ours), Some(theirs), path))
            .collect(),
        _ if ours == theirs => BTreeSet::new(),
        _ => [path.to_owned()].into(),
    }
}

/// Writes a configuration that uses each provider and key size, always under the same key name.
fn write_encryption_config(file: &Path, filler: u8) {
    let resources = [
        ("secrets", "aescbc", 32),
        ("pods", "aescbc", 24),
        ("services", "aescbc", 16),
        ("configmaps", "aesgcm", 32),
        ("nodes", "aesgcm", 24),
        ("things.example.com", "aesgcm", 16),
        ("serviceaccounts", "secretbox", 32),
    ];
    let resources = resources.map(|(resource, provider, bytes)| {
        let key = json!({ "name": "key1", "secret": BASE64_STANDARD.encode(vec![filler; bytes]) });
        json!({ "resources": [resource], "providers": [{ provider: { "keys": [key] } }, { "identity": {} }] })
    });
    let config = json!({ "apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": resources });
    fs::write(file, to_yaml(&config).expect("it is small")).expect("the file can be written");
}

/// Creates an object of every kind. Returns the names of the kinds, and all objects as the API server serves them.
async fn create_every_kind(api: &ApiServer, kubectl: &Path) -> (BTreeSet<String>, Vec<Value>) {
    let ask = |args: &str| {
        let server = format!("--server=http://127.0.0.1:{}", api.port);
        let mut command = Command::new(kubectl);
        command.current_dir(env!("CARGO_MANIFEST_DIR")).args([&server, "--cache-dir", &api.file("cache")]);
        stdout(command.args(args.split(' ')))
    };
    ask("create --filename tests/system/kubernetes/kinds.yaml");
    let thing = json!({ "apiVersion": "example.com/v1", "kind": "Thing", "metadata": { "name": "a" }, "size": 0.1, "id": i64::MAX });
    until("the custom resource exists", async || {
        api.request("POST", "/apis/example.com/v1/namespaces/default/things", &thing).0 == 201
    })
    .await;
    until("the CRD is listed", async || ask("api-resources").contains("Thing")).await;
    let resources = ask("api-resources --verbs=list,create --no-headers");
    let kinds = resources.lines().filter_map(|line| line.split(' ').next_back()).map(str::to_owned).collect();
    // Events are stored in the core group, and also served in this one.
    let names = ask("api-resources --verbs=list,create --output=name").replace("events.events.k8s.io\n", "");
    let names = names.trim().replace('\n', ",");
    let served = ask(&format!("get {names} --all-namespaces --output=json --show-managed-fields"));
    let served: Value = serde_json::from_str(&served).expect("kubectl prints JSON");
    (kinds, served["items"].as_array().expect("a list").clone())
}

/// Compares each stored object with the served one, and removes its kind from `kinds`.
fn compare(stored: &[Value], served: &[Value], kinds: &mut BTreeSet<String>) {
    let version_of =
        |object: &Value| ["uid", "resourceVersion"].map(|field| object["metadata"][field].to_string());
    let served: BTreeMap<_, _> = served.iter().map(|object| (version_of(object), object)).collect();
    let mut found = BTreeSet::new();
    for ours in stored {
        // The API server's own leases may have changed between the two reads.
        let Some(theirs) = served.get(&version_of(ours)) else { continue };
        let kind = ours["kind"].as_str().expect("a kind");
        kinds.remove(kind);
        if kind == "CustomResourceDefinition" {
            check_definition(ours, theirs);
        } else {
            found.extend(differences(Some(ours), Some(theirs), "").into_iter().map(|path| (kind, path)));
        }
    }
    assert_eq!(found, DIFFERENCES.map(|(kind, path)| (kind, path.to_owned())).into());
}

#[tokio::test]
async fn every_stored_kind_is_decoded_as_the_api_server_does() {
    let find = |name| peer_or_skip("every_stored_kind_is_decoded_as_the_api_server_does", name);
    let [Some(api_server), Some(kubectl), Some(etcd)] = &["kube-apiserver", "kubectl", "etcd"].map(find)
    else {
        return;
    };
    let ((dir, authority), server) = (crate::tls::authority(), Server::start(etcd, &[]).await);
    let (config, urls) = (dir.path().join("encryption"), [server.launch.client_url()]);
    write_encryption_config(&config, 1);
    let encryption = format!("--encryption-provider-config={}", config.display());
    let flags = "--etcd-cafile= --etcd-certfile= --etcd-keyfile= --runtime-config=api/all=true \
                 --feature-gates=AllAlpha=true,AllBeta=true,CBORServingAndStorage=false";
    let flags: Vec<&str> = flags.split(' ').chain([&*encryption]).collect();
    let api = ApiServer::start_on((api_server, kubectl), &urls, &authority, &flags);
    api.wait_until_ready().await;
    let (mut kinds, served) = create_every_kind(&api, kubectl).await;
    println!("{} kinds: {kinds:?}", kinds.len());

    let get = || {
        let args = "ctl get /registry/ --prefix -w yaml --endpoints".split(' ');
        run(Command::new(decklog_program()).args(args).args([&urls[0], &encryption]))
    };
    let output = get();
    let (text, errors) = (output.stdout_text(), output.stderr_text());
    for kind in REMOVED_KINDS {
        assert!(errors.contains(&format!("v1alpha1 {kind}\"")) && kinds.remove(kind), "{errors}");
    }
    assert!(errors.ends_with("completely: 2\n"), "{errors}");
    let documents: Vec<&str> =
        text.split("\n---\n").filter(|document| !document.starts_with("key: ")).collect();
    compare(&parse_with(kubectl, &documents.join("\n---\n")), &served, &mut kinds);
    assert_eq!(kinds, BTreeSet::new(), "these kinds were not compared");

    write_encryption_config(&config, 2);
    let errors = get().stderr_text();
    for key in ["secrets/default/a", "configmaps/default/a", "serviceaccounts/default/default"] {
        let message = format!("{key}: the key \"key1\" in the --encryption-provider-config is wrong");
        assert!(errors.contains(&message), "{errors}");
    }
}

fn decode(value: Vec<u8>) -> Result<Option<Object>, Error> {
    Object::decode(&KeyValue { value: value.into(), ..KeyValue::default() }, &EncryptionKeys::default())
}

/// A CRD is stored as `v1beta1`, so its manifest is compared instead.
fn check_definition(stored: &Value, served: &Value) {
    let object = decode(stored.to_string().into_bytes()).expect("it is valid").expect("it is an object");
    let manifest = object.to_creation().expect("it is whole");
    assert_eq!(manifest["apiVersion"], served["apiVersion"]);
    assert_eq!(
        differences(manifest.get("spec"), served.get("spec"), ""),
        ["/preserveUnknownFields".to_owned()].into()
    );
}

/// For each kind and version, Kubernetes keeps an object with every field set, as protobuf and as JSON.
#[test]
fn every_field_is_decoded_as_in_the_fixtures_of_kubernetes() {
    let fixtures = peers_directory().join("kubernetes-api/usr/share/gocode/src/k8s.io/api/testdata");
    if !fixtures.exists() {
        return skip(
            "every_field_is_decoded_as_in_the_fixtures_of_kubernetes",
            "run tests/support/fetch.sh kubernetes-api",
        );
    }
    // The schema is that of Kubernetes 1.36, whose fixtures are in `HEAD` until Debian has a later release.
    let current =
        Some(fixtures.join("v1.36.0")).filter(|path| path.exists()).unwrap_or(fixtures.join("HEAD"));
    let names = fs::read_dir(&current).expect("a directory").map(|file| file.expect("readable").file_name());
    let releases = [current, fixtures.join("v1.35.0"), fixtures.join("v1.34.0"), fixtures.join("v1.33.0")];
    let files = names.flat_map(|name| releases.iter().map(move |release| release.join(&name)));
    let mut compared = 0;
    for file in files.filter(|file| file.extension() == Some("pb".as_ref())) {
        let Ok(json) = fs::read(file.with_extension("json")) else { continue };
        let mut expected: Value = serde_json::from_slice(&json).expect("the fixture is JSON");
        let group =
            expected["apiVersion"].as_str().and_then(|version| version.split('.').next()).unwrap_or_default();
        let is_stored = expected["metadata"]["name"].is_string()
            && !["apidiscovery", "authentication", "authorization", "imagepolicy"].contains(&group);
        // These fixtures of older releases have fields that Kubernetes itself no longer reads.
        if !is_stored || file.with_extension("after_roundtrip.json").exists() {
            continue;
        }
        let object =
            decode(fs::read(&file).expect("readable")).unwrap_or_else(|error| panic!("{file:?}: {error}"));
        let object = object.expect("it is an object");
        expected["metadata"]["resourceVersion"] = "0".into();
        assert_eq!(differences(Some(object.tree()), Some(&expected), ""), BTreeSet::new(), "{file:?}");
        compared += 1;
    }
    println!("compared {compared} fixtures");
    assert!(compared > 400, "{compared}");
}

#[test]
fn kubectl_reads_every_string_and_number_unchanged() {
    let Some(kubectl) = peer_or_skip("kubectl_reads_every_string_and_number_unchanged", "kubectl") else {
        return;
    };
    let mut random = SmallRng::seed_from_u64(seeds::seed());
    let mut texts: Vec<String> = PIECES.map(str::to_owned).into();
    texts.extend(["long ".repeat(500), String::new()]);
    for _ in 0..seeds::cases(5000) {
        let pieces = random.random_range(1..5);
        texts.push((0..pieces).filter_map(|_| PIECES.choose(&mut random).copied()).collect());
    }
    let cases = texts
        .iter()
        .map(|text| json!({ "list": [text, [text], { text: text }], "map": { text: [text] }, "text": text }));
    let cases = cases.chain([json!([i64::MIN, i64::MAX, 1e-7, 1.5e300, 0.1 + 0.2, null, true, {}, []])]);
    let objects: Vec<Value> = cases
        .map(|spec| json!({ "apiVersion": "example.com/v1", "kind": "Thing", "metadata": { "name": "a" }, "spec": spec }))
        .collect();
    let documents: Vec<String> = objects.iter().map(|object| to_yaml(object).expect("it is small")).collect();
    let yaml = documents.join("---\n");
    assert!(!yaml.contains(|letter: char| letter.is_control() && !"\t\n".contains(letter)));
    let parsed = parse_with(&kubectl, &yaml);
    assert_eq!(parsed.len(), objects.len());
    for ((parsed, object), document) in parsed.iter().zip(&objects).zip(&documents) {
        assert_eq!(parsed, object, "{document}");
    }
}
