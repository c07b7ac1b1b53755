//! Loads random flags, environment variables and configuration files. Each must be accepted, or rejected with an error
//! message.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt;

use decklog::internal::config;
use decklog::internal::flags;
use proptest::prelude::*;

fn value() -> impl Strategy<Value = String> {
    prop_oneof![
        "[0-9]{1,20}(ns|ms|s|m|h|G|KiB)?",
        "[-+]?(0[xob])?[0-9_]{1,20}",
        "(http|https|unix)://[a-z0-9.:\\[\\]]{0,20}(,http://[0-9.:]{0,12})?",
        "true|false|1|periodic|revision|debug|new|existing",
        "[a-z]{1,6}=http://[0-9.:]{1,12}(,[a-z]=http://a:1)?",
        "\\PC{0,12}",
        Just(String::new()),
    ]
}

fn name() -> impl Strategy<Value = String> {
    let known: Vec<String> = flags::all().chain(flags::OLD).map(|flag| flag.name.to_owned()).collect();
    prop_oneof![8 => proptest::sample::select(known), 1 => "[a-z-]{0,20}", 1 => "\\PC{0,10}"]
}

fn arg() -> impl Strategy<Value = Vec<OsString>> {
    (name(), value(), 0..8).prop_map(|(name, value, form)| match form {
        0 => vec![format!("--{name}").into(), value.into()],
        1 => vec![format!("-{name}={value}").into()],
        2 => vec![value.into()],
        3 => vec![OsString::from_vec(vec![b'-', 0xff, b'=', 0xfe])],
        _ => vec![format!("--{name}={value}").into()],
    })
}

/// Loads a configuration, and checks that any error has a message.
fn load(args: Vec<OsString>, env: &[(OsString, OsString)]) {
    if let Err(error) = config::load(args, env, config::DataDirs::EMPTY) {
        assert!(!error.to_string().is_empty());
    }
}

proptest! {
    #![proptest_config(crate::seeds::properties(1500))]

    #[test]
    fn any_command_line_is_accepted_or_refused(
        args in proptest::collection::vec(arg(), 0..5),
        env in proptest::collection::vec((name(), value()), 0..3),
    ) {
        let variable = |name: &str| format!("ETCD_{}", name.to_ascii_uppercase().replace('-', "_"));
        let env: Vec<_> =
            env.into_iter().map(|(name, value)| (variable(&name).into(), value.into())).collect();
        load(args.concat(), &env);
    }

    #[test]
    fn any_file_is_accepted_or_refused(
        pairs in proptest::collection::vec((name(), value(), 0..6), 0..4),
        garbage in proptest::option::of(proptest::collection::vec(any::<u8>(), 0..60)),
        is_wide in any::<bool>(),
    ) {
        let file = tempfile::NamedTempFile::new().expect("a temporary file is created");
        let mut text = String::new();
        for (name, value, form) in pairs {
            text += &match form {
                0 => format!("{name}: {value}\n"),
                1 => format!("{name}: {value:?}\n"),
                2 => format!("{name}:\n  - {value:?}\n  - 7\n"),
                3 => format!("socket-options:\n  {name}: {value:?}\n"),
                4 => format!("{name}:{value}\n\t{name}={value}\n"),
                _ => format!("{name}: &a {value:?}\nx: *a\n"),
            };
        }
        let wide = || [0xff, 0xfe].into_iter().chain(text.encode_utf16().flat_map(u16::to_le_bytes)).collect();
        let mut bytes: Vec<u8> = if is_wide { wide() } else { text.clone().into_bytes() };
        bytes.extend(garbage.into_iter().flatten());
        fs::write(file.path(), bytes).expect("the file is written");
        load(vec!["--config-file".into(), file.path().into()], &[]);
    }
}

/// The files are deeply nested, or contain aliases that expand exponentially.
#[test]
fn hostile_files_are_refused() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file is created");
    let mut expanding = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n");
    for number in 1..12 {
        let previous = number - 1;
        let aliases = vec![format!("*a{previous}"); 10].join(", ");
        expanding += &format!("a{number}: &a{number} [{aliases}]\n");
    }
    let nested = "name: ".to_owned() + &"[".repeat(200_000);
    let indented = (0..3000).map(|depth| " ".repeat(depth) + "a:\n").collect::<String>();
    for text in [expanding, nested, "{".repeat(200_000), indented] {
        fs::write(file.path(), text).expect("the file is written");
        let loaded =
            config::load(vec!["--config-file".into(), file.path().into()], &[], config::DataDirs::EMPTY);
        assert!(loaded.is_err(), "the file was accepted");
    }
}
