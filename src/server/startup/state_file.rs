//! Reads and writes `member/auto.json`, the persisted state of the startup decision. The last field of its JSON object
//! is a checksum of the preceding bytes. Earlier releases ignore that field, and do not write it.

use rustix::io::Errno;

use crate::cluster::start::{ClusterView, Damage, DamagedPart, PersistedState};
use crate::config::Config;
use crate::server::Error;
use crate::storage::checksum;
use crate::storage::datadir::{self, VoteFile};

const CHECKSUM_FIELD: &str = r#","checksum":"#;

enum StateFile {
    Intact(Box<PersistedState>),
    Missing,
    Damaged(String),
}

/// Reads the persisted state of a data directory that holds no member. A damaged file is treated as missing, which the
/// rules for an empty directory tolerate.
pub(super) fn read_state(config: &Config) -> Result<Option<PersistedState>, Error> {
    match read(config)? {
        StateFile::Intact(state) => return Ok(Some(*state)),
        StateFile::Missing => {}
        StateFile::Damaged(error) => tracing::warn!(error, "ignoring the corrupt file member/auto.json"),
    }
    Ok(None)
}

/// Reads the persisted state of a data directory that holds `member`. If the file is damaged or has disappeared,
/// returns a state that records only that damage.
pub(super) fn read_member_state(
    config: &Config,
    member: &ClusterView,
) -> Result<Option<PersistedState>, Error> {
    // The vote file (a record of the last vote outside the WAL) is created after `auto.json`, so its existence proves
    // that `auto.json` once existed.
    let had_state = || VoteFile::of(&config.data_dir, member.member_id, member.incarnation).read().is_some();
    let path = config.data_dir.join("member/auto.json");
    let cause = match read(config)? {
        StateFile::Intact(state) => return Ok(Some(*state)),
        StateFile::Missing if had_state() => format!("{} is missing", path.display()),
        StateFile::Missing => return Ok(None),
        StateFile::Damaged(error) => format!("{} is damaged: {error}", path.display()),
    };
    let mut state = PersistedState::default();
    (state.member.id, state.member.damage) =
        (member.member_id, Some(Damage::new(DamagedPart::PersistedState, cause)));
    Ok(Some(state))
}

pub(super) fn write_state(config: &Config, state: &PersistedState) -> Result<(), Error> {
    let text = serde_json::to_string(state).expect("the notes have only texts and numbers");
    let fields = text.strip_suffix('}').expect("the notes are an object");
    Ok(datadir::write_startup_state(&config.data_dir, &with_checksum(fields))?)
}

fn read(config: &Config) -> Result<StateFile, Error> {
    let bytes = match datadir::read_startup_state(&config.data_dir) {
        Err(datadir::Error::Io { source, .. }) if Errno::from_io_error(&source) == Some(Errno::IO) => {
            return Ok(StateFile::Damaged(source.to_string()));
        }
        read => read?,
    };
    let Some(text) = bytes.as_deref().map(String::from_utf8_lossy) else { return Ok(StateFile::Missing) };
    if text.rsplit_once(CHECKSUM_FIELD).is_some_and(|(fields, _)| with_checksum(fields) != text.trim_end()) {
        return Ok(StateFile::Damaged("checksum mismatch".to_owned()));
    }
    Ok(serde_json::from_str(&text)
        .map_or_else(|error| StateFile::Damaged(error.to_string()), StateFile::Intact))
}

fn with_checksum(fields: &str) -> String {
    format!("{fields}{CHECKSUM_FIELD}{}}}", checksum::of(&[fields.as_bytes()]))
}
