//! Compares the flags of etcd 3.3 to 3.6 with old-flags.json. Each is accepted in every form and acts like its
//! successor. A flag without a successor is ignored with a warning, or refused.

use std::ffi::OsString;

use decklog::internal::config::{self, Invocation};
use decklog::internal::flags::{self, FlagEffect};
use serde_json::Value;

use super::sample::Sample;
use super::variable;
use crate::contract::tables::{table, text};

/// A value other than the default, for flags without a successor.
const WITHOUT_SUCCESSOR: [(&str, &str); 11] = [
    ("log-package-levels", "etcdserver=WARN"),
    ("discovery-proxy", "http://127.0.0.1:1"),
    ("experimental-enable-v2v3", "/v2"),
    ("next-cluster-version-compatible", "true"),
    ("proxy", "on"),
    ("proxy-dial-timeout", "1"),
    ("proxy-failure-wait", "1"),
    ("proxy-read-timeout", "1"),
    ("proxy-refresh-interval", "1"),
    ("proxy-write-timeout", "1"),
    ("discovery", "http://127.0.0.1:1/token"),
];
/// Removed flags that must be refused. If they were ignored, the member would form a cluster of its own.
const REFUSED: [&str; 2] = ["proxy", "discovery"];

/// The configuration without its warnings and the warnings, or the error.
type Outcome = Result<(String, Vec<String>), String>;

fn load(args: &[String], env: &[(String, String)]) -> Outcome {
    let args = args.iter().map(OsString::from).collect();
    let env: Vec<_> = env.iter().map(|(key, value)| (OsString::from(key), OsString::from(value))).collect();
    match config::load(args, &env, config::DataDirs::EMPTY) {
        Ok(Invocation::Serve(mut config)) => {
            let warnings = std::mem::take(&mut config.warnings);
            Ok((format!("{config:?}"), warnings))
        }
        Ok(Invocation::Print(text)) => panic!("no argument asks for this text: {text}"),
        Err(refused) => Err(refused.to_string()),
    }
}

/// Loads a setting as a flag, a variable and a key in a file. Returns each outcome with the name that its warnings and
/// errors use.
fn outcome_of_each_form(name: &str, value: &str) -> Vec<(String, Outcome)> {
    let temp_dir = tempfile::tempdir().expect("a temporary folder");
    let file = temp_dir.path().join("config");
    std::fs::write(&file, format!("{name}: {value}\n")).expect("the file can be written");
    let variable = variable(flags::find(name).unwrap_or_else(|| panic!("{name} is no known flag")));
    vec![
        (format!("--{name}"), load(&[format!("--{name}={value}")], &[])),
        (variable.clone(), load(&[], &[(variable, value.to_owned())])),
        (name.to_owned(), load(&[format!("--config-file={}", file.display())], &[])),
    ]
}

/// A deprecated flag has the same outcome as its successor, and one more warning that names the successor.
fn assert_acts_like(old: (&str, &str), new: (&str, &str), successor: &str) {
    let forms = outcome_of_each_form(old.0, old.1).into_iter().zip(outcome_of_each_form(new.0, new.1));
    for ((old_name, old_outcome), (new_name, new_outcome)) in forms {
        let as_new = |warning: &str| warning.replace(&old_name, &new_name);
        match (old_outcome, new_outcome) {
            (Ok((old_config, mut warnings)), Ok((new_config, expected))) => {
                assert_eq!(old_config, new_config, "{old_name}={}", old.1);
                let new_form =
                    format!("{old_name} is deprecated: use {}", successor.replace(new.0, &new_name));
                let index = warnings.iter().position(|warning| *warning == new_form);
                warnings.remove(index.unwrap_or_else(|| panic!("{new_form} is not in {warnings:?}")));
                assert_eq!(warnings.iter().map(|warning| as_new(warning)).collect::<Vec<_>>(), expected);
            }
            (Err(old_error), Err(new_error)) => {
                // Compare only the reasons, because the errors differ in the flag's name and the file's path.
                let reason = |error: &str| error.split_once(" is refused: ").expect(error).1.to_owned();
                assert_eq!(reason(&old_error), reason(&new_error));
                assert!(old_error.contains(&format!("{old_name}=")), "{old_error}");
            }
            (old, new) => panic!("{old_name} gives {old:?}, {new_name} gives {new:?}"),
        }
    }
}

fn assert_has_no_successor(name: &str) {
    let (_, value) = WITHOUT_SUCCESSOR
        .iter()
        .find(|(flag, _)| *flag == name)
        .unwrap_or_else(|| panic!("WITHOUT_SUCCESSOR lacks {name}"));
    let (defaults, default_warnings) = load(&[], &[]).expect("the defaults are valid");
    for (form, outcome) in outcome_of_each_form(name, value) {
        match outcome {
            Ok((config, warnings)) => {
                assert!(!REFUSED.contains(&name), "{form}={value} is accepted");
                assert_eq!(config, defaults, "{form}={value}");
                let new_warnings: Vec<_> =
                    warnings.iter().filter(|warning| !default_warnings.contains(warning)).collect();
                assert!(
                    new_warnings.len() == 1
                        && new_warnings[0].starts_with(&format!("{form} has no effect: ")),
                    "{new_warnings:?}"
                );
            }
            Err(refused) => {
                assert!(REFUSED.contains(&name), "{refused}");
                assert!(refused.contains(&format!("{form}={value} is refused: ")), "{refused}");
            }
        }
    }
}

#[test]
fn old_flags_act_like_successors_or_warn() {
    let table = table("old-flags.json");
    let rows: &Vec<Value> = table.as_array().expect("old-flags.json is a list");
    assert_eq!(rows.len(), 40);
    for row in rows {
        let name = text(row, "flag");
        let successor = row["successor"].as_str().unwrap_or_default();
        match successor.trim_start_matches('-').split_once('=') {
            Some(("feature-gates", gate)) => {
                for value in ["true", "false"] {
                    let gate = gate.replace("VALUE", value);
                    assert_acts_like(
                        (name, value),
                        ("feature-gates", &gate),
                        &format!("feature-gates={gate}"),
                    );
                }
            }
            Some((flag, value)) => {
                assert_acts_like((name, "true"), (flag, value), &format!("{flag}={value}"))
            }
            // Decklog still has this flag.
            None if name == "enable-v2" => {}
            None if successor.is_empty() || successor.contains(',') => assert_has_no_successor(name),
            None => {
                let flag = successor.trim_start_matches("--");
                let value = Sample::of(flags::find(flag).expect("the successor is a known flag")).value;
                assert_acts_like((name, &value), (flag, &value), flag);
            }
        }
    }
}

/// etcd's sample configuration file sets removed flags to their defaults, which must cause no warning or error.
#[test]
fn defaults_of_removed_flags_change_nothing() {
    let defaults = load(&[], &[]).expect("the defaults are valid");
    for flag in flags::OLD.iter().filter(|flag| !matches!(flag.action, FlagEffect::Replaced(_))) {
        for (form, outcome) in outcome_of_each_form(flag.name, flag.default) {
            assert_eq!(outcome.as_ref(), Ok(&defaults), "{form}={}", flag.default);
        }
    }
}

/// A deprecated flag wins over its successor in either order. etcd 3.6 refuses the combination only for feature gates
/// and `--warning-unary-request-duration`.
#[test]
fn a_deprecated_flag_overrides_its_successor() {
    let new = "watch-progress-notify-interval";
    let (old_flag, new_flag) = (format!("--experimental-{new}=7s"), format!("--{new}=9s"));
    let old_variable = ("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL".to_owned(), "7s".to_owned());
    let new_variable = ("ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL".to_owned(), "9s".to_owned());
    let (alone, _) = load(&[format!("--{new}=7s")], &[]).expect("the flag is accepted");
    for (args, env, ending) in [
        (vec![old_flag.clone(), new_flag.clone()], vec![], format!("overrides --{new}")),
        (vec![new_flag.clone(), old_flag.clone()], vec![], format!("overrides --{new}")),
        (vec![old_flag], vec![new_variable], "overrides ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL".to_owned()),
        (vec![new_flag], vec![old_variable], format!("overrides --{new}")),
    ] {
        let (config, warnings) = load(&args, &env).expect("the flag is accepted");
        assert_eq!(config, alone, "{args:?} {env:?}");
        assert!(warnings.iter().any(|warning| warning.ends_with(&ending)), "{warnings:?}");
    }
    let both = ["--experimental-initial-corrupt-check=true", "--feature-gates=InitialCorruptCheck=false"];
    let refused = load(&both.map(str::to_owned), &[]).expect_err("the flag conflicts with its gate");
    assert!(
        refused.starts_with(&format!("cannot specify both flags: {}", both[0].trim_end_matches("=true")))
    );
    let other_gate = ["--experimental-initial-corrupt-check=true", "--feature-gates=LeaseCheckpoint=true"];
    load(&other_gate.map(str::to_owned), &[]).expect("different gates do not conflict");
    let slow = ["--experimental-warning-unary-request-duration=1s", "--warning-unary-request-duration=1s"];
    load(&slow.map(str::to_owned), &[]).expect_err("etcd refuses both together");
}
