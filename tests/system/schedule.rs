//! Checks that each pattern in `.config/nextest.toml` matches a test, so that a renamed test does not silently lose its
//! scheduling class.

use std::process::Command;

const CONFIG: &str = include_str!("../../.config/nextest.toml");

#[test]
fn each_pattern_matches_a_test() {
    let listed = Command::new(std::env::current_exe().expect("the test has a binary")).arg("--list").output();
    let names = String::from_utf8(listed.expect("the binary starts").stdout).expect("the names are UTF-8");
    let lists =
        CONFIG.split("test(/(?x)").skip(1).map(|rest| rest.split_once("/)").expect("the list ends").0);
    let lines = lists.flat_map(str::lines).map(|line| line.split_once('#').map_or(line, |(code, _)| code));
    let mut patterns: Vec<_> = lines.flat_map(|line| line.split('|')).map(str::trim).collect();
    assert!(!patterns.is_empty(), "the file has no lists");
    patterns.retain(|pattern| !names.contains(pattern));
    assert!(patterns.is_empty(), ".config/nextest.toml has patterns that match no test: {patterns:?}");
}
