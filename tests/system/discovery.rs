//! Tests member discovery through DNS and through a discovery service. `discovery.sh` runs the cluster in its own Linux
//! namespaces.

use std::path::Path;
use std::process::Command;

use crate::support::captured::CapturedProcess;
use crate::support::peers::{peer_or_skip, skip_on_this_machine};
use crate::support::server::decklog_program;
use crate::support::until::LIMIT;

/// Runs `discovery.sh` with three members of `binary`. Returns its output, or `None` if a tool is missing or namespaces
/// cannot be created.
fn discover(binary: &Path, method: &str) -> Option<String> {
    run_script("discovery.sh", binary, method)
}

fn run_script(script: &str, binary: &Path, case: &str) -> Option<String> {
    let test = "discovery";
    let (coredns, etcdctl) = (peer_or_skip(test, "coredns")?, peer_or_skip(test, "etcdctl")?);
    let namespaces = ["--mount", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"];
    let is_allowed = Command::new("unshare")
        .args(namespaces)
        .arg("true")
        .output()
        .is_ok_and(|output| output.status.success());
    if !is_allowed {
        skip_on_this_machine(test, "namespaces need root");
        return None;
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system").join(script);
    let mut command = Command::new("unshare");
    command.args(namespaces).arg(script).args([binary, &coredns, &etcdctl]).arg(case);
    let output = CapturedProcess::run(&mut command, "", LIMIT).expect("the script ends in time");
    assert_eq!(output.code, Some(0), "{case} with {}: {output:?}", binary.display());
    Some(output.stdout_text().to_owned())
}

/// The script's output contains the member IDs, which must match those that etcd derives.
#[test]
fn dns_discovery_finds_all_members() {
    let Some(output) = discover(decklog_program(), "dns") else { return };
    assert_eq!(output.lines().filter(|line| line.contains(", started, ")).count(), 3, "{output}");
    if let Some(etcd) = peer_or_skip("dns_discovery_finds_all_members", "etcd") {
        assert_eq!(Some(output), discover(&etcd, "dns"));
    }
}

/// Runs only with Decklog, because etcd 3.5 lacks this kind of discovery service. A fourth member is refused, and a
/// restart works without the service.
#[test]
fn discovery_service_finds_all_members() {
    let Some(output) = discover(decklog_program(), "service") else { return };
    assert_eq!(output.lines().filter(|line| line.contains(", started, ")).count(), 3, "{output}");
    assert!(output.contains("discovery: cluster is full"), "{output}");
    assert!(output.ends_with("value\n"), "{output}");
}

/// Runs cases of `discovery/names.sh` with Decklog and with etcd.
fn check_with_both(cases: &[&str]) {
    for binary in
        [Some(decklog_program().to_owned()), peer_or_skip("discovery", "etcd")].into_iter().flatten()
    {
        for case in cases {
            run_script("discovery/names.sh", &binary, case);
        }
    }
}

#[test]
fn records_are_found_as_in_etcd() {
    check_with_both(&["search_domain", "both_schemes"]);
}

#[test]
fn public_certificates_must_list_the_discovery_domain() {
    check_with_both(&["domain_in_certificate", "domain_not_in_certificate"]);
}

#[test]
fn wildcards_are_compared_with_all_names_of_callers() {
    check_with_both(&["several_records", "several_local_names", "no_fitting_name"]);
}

#[test]
fn members_are_reached_through_ipv6_zones() {
    check_with_both(&["zones"]);
}

#[test]
fn only_the_gateway_follows_the_priorities_of_records() {
    for command in ["gateway", "grpc-proxy"] {
        run_script("discovery/names.sh", decklog_program(), command);
    }
}

#[test]
fn a_waiting_member_logs_in_again() {
    run_script("discovery/names.sh", decklog_program(), "expiring_token");
}
