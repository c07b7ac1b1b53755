//! Checks the files in `deploy/`. The server's configuration code must accept every flag and environment variable in
//! those files, with the intended effect.

mod packages;

use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::process::Command;

use decklog::internal::config::{self, Config, Invocation};
use serde_json::Value;

use crate::support::peers::skip_on_this_machine;
use crate::support::server::decklog_program;

fn read_deploy_file(name: &str) -> String {
    let path = format!("{}/deploy/{name}", env!("CARGO_MANIFEST_DIR"));
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn yaml(name: &str) -> Value {
    serde_saphyr::from_str(&read_deploy_file(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

fn words(value: &Value) -> Vec<String> {
    let words = value.as_array().unwrap_or_else(|| panic!("{value} is not a list"));
    words.iter().map(|word| word.as_str().expect("the list has strings").to_owned()).collect()
}

/// Splits `NAME=value`.
fn variable(text: &str) -> (OsString, OsString) {
    let (name, value) = text.split_once('=').unwrap_or_else(|| panic!("{text:?} has no ="));
    (name.into(), value.into())
}

/// Loads the configuration of a member that starts for the first time.
fn load(args: &[String], variables: &[(OsString, OsString)]) -> Config {
    match config::load(args.iter().map(OsString::from).collect(), variables, config::DataDirs::EMPTY) {
        Ok(Invocation::Serve(config)) => *config,
        Ok(Invocation::Print(text)) => panic!("the arguments only print a text: {text}"),
        Err(error) => panic!("{args:?} {variables:?}: {error}"),
    }
}

#[test]
fn compose_file_forms_one_cluster_of_three() {
    // An `ETCD_` variable in the image would conflict with the corresponding flag in the Compose file.
    assert!(["Dockerfile", "etcd.Dockerfile"].iter().all(|name| !read_deploy_file(name).contains("ETCD_")));
    let compose = yaml("compose.yaml");
    let services = compose["services"].as_object().expect("the file has services");
    let mut ids = Vec::new();
    let mut clusters = Vec::new();
    for (name, service) in services {
        let config = load(&words(&service["command"]), &[]);
        assert_eq!(&config.name, name);
        // Only auto mode warns about peer URLs without client certificates. The peer ports are not published.
        assert!(
            matches!(&config.warnings[..], [only] if only.starts_with("the peer URLs do not require a certificate"))
        );
        // The service keeps the image's health check, which needs no login and so also passes with authentication.
        assert!(service["healthcheck"].is_null(), "{service}");
        // The data directory is relative to the image's working directory.
        assert_eq!(config.data_dir.to_str(), Some(format!("{name}.decklog").as_str()));
        assert!(read_deploy_file("Dockerfile").contains("\nWORKDIR /data\n"));
        let volumes = serde_json::json!([{"type": "volume", "source": name, "target": "/data"}]);
        assert_eq!(service["volumes"], volumes);
        assert_eq!(config.member.initial.len(), 3);
        ids.push(config.member.id);
        clusters.push(config.member.cluster_id);
        // Other containers connect to the service's name.
        for urls in [&config.listen.client, &config.listen.peer] {
            assert!(urls.iter().all(|url| url.host() == "0.0.0.0"), "{urls:?}");
        }
        for urls in [&config.member.advertise_client_urls, &config.member.advertise_peer_urls] {
            assert!(urls.iter().all(|url| url.host() == name), "{urls:?}");
        }
        // By default, the ports are published only on loopback.
        let ports = words(&service["ports"]);
        assert!(!ports.is_empty() && ports.iter().all(|port| port.contains(":-127.0.0.1:")), "{ports:?}");
    }
    ids.sort_unstable();
    ids.dedup();
    clusters.dedup();
    assert_eq!((ids.len(), clusters.len()), (3, 1));
}

#[test]
fn image_from_source_has_the_same_settings() {
    let last_stage = |name| {
        let text = read_deploy_file(name);
        let (_, stage) = text.split_once("\nFROM scratch\n").expect("the image has no base");
        stage.replace("--from=build ", "").replace("/image/", "")
    };
    assert_eq!(last_stage("../Dockerfile"), last_stage("Dockerfile"));
}

#[test]
fn systemd_accepts_the_unit() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let path = dir.path().join("decklog.service");
    // systemd-analyze checks that the binary exists.
    let binary = decklog_program().to_str().expect("the path is UTF-8");
    let unit = read_deploy_file("decklog.service").replace("/usr/local/bin/decklog", binary);
    fs::write(&path, unit).expect("the file can be written");
    let output = match Command::new("systemd-analyze").arg("verify").arg(&path).output() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            skip_on_this_machine("systemd_accepts_the_unit", "there is no systemd-analyze");
            return;
        }
        output => output.expect("systemd-analyze runs"),
    };
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && stderr.is_empty(), "{stderr}");
}

#[test]
fn unit_variables_start_a_member() {
    let unit = read_deploy_file("decklog.service");
    let value = |key: &str| -> Vec<&str> {
        unit.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix('=')).collect()
    };
    assert_eq!(value("ExecStart"), ["/usr/local/bin/decklog"]);
    let unit_variables: Vec<_> = value("Environment").into_iter().map(variable).collect();
    // The unit must work both by itself and with the example variables in its comment.
    let config = load(&[], &unit_variables);
    let state = format!("/var/lib/{}", value("StateDirectory")[0]);
    assert_eq!(config.data_dir.to_str(), Some(state.as_str()));
    let lines = unit.lines().filter_map(|line| line.strip_prefix("#   ETCD_"));
    let example: Vec<_> = lines.map(|line| variable(&format!("ETCD_{line}"))).collect();
    assert_eq!(example.len(), 8);
    let config = load(&[], &[unit_variables, example].concat());
    // The example has no certificates, as the unit's comment points out, so one warning is expected.
    assert_eq!((config.warnings.len(), config.member.initial.len()), (1, 3), "{:?}", config.warnings);
    assert!(
        config.warnings[0].starts_with("the peer URLs do not require a certificate"),
        "{:?}",
        config.warnings
    );
}
