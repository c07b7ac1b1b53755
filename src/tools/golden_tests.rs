//! Pins the names of the commands and completion shells, and the JSON of a standby's health in the web console.

use super::pflag::Shell;
use super::standby::StandbyHealth;
use crate::config::Tool;
use crate::tests::golden::{assert_serializes, assert_value_names};

#[test]
fn command_names() {
    assert_value_names(&[
        (Tool::Ctl, "ctl"),
        (Tool::Utl, "utl"),
        (Tool::Backup, "backup"),
        (Tool::Bench, "bench"),
        (Tool::Doctor, "doctor"),
        (Tool::Du, "du"),
        (Tool::Export, "export"),
        (Tool::Gateway, "gateway"),
        (Tool::GrpcProxy, "grpc-proxy"),
        (Tool::Health, "health"),
        (Tool::Import, "import"),
        (Tool::Inspect, "inspect"),
        (Tool::Move, "move"),
        (Tool::Open, "open"),
        (Tool::Rescue, "rescue"),
        (Tool::Resize, "resize"),
        (Tool::Restore, "restore"),
        (Tool::Snapshot, "snapshot"),
        (Tool::Top, "top"),
        (Tool::Ui, "ui"),
        (Tool::Help, "help"),
        (Tool::Version, "version"),
    ]);
}

#[test]
fn shell_names() {
    assert_value_names(&[
        (Shell::Bash, "bash"),
        (Shell::Zsh, "zsh"),
        (Shell::Fish, "fish"),
        (Shell::Powershell, "powershell"),
    ]);
}

#[test]
fn standby_health() {
    let health = StandbyHealth { lag_seconds: 1.5, has_diverged: true };
    assert_serializes(&health, r#"{"lag_seconds":1.5,"has_diverged":true}"#);
}
