//! Reads and writes the notes of the start. The last field of their JSON is a checksum of the bytes before it. Earlier
//! releases ignore that field, and write none.

use rustix::io::Errno;

use crate::cluster::start::{ClusterView, Damage, DamagedPart, StartNotes};
use crate::config::Config;
use crate::server::Error;
use crate::storage::checksum;
use crate::storage::datadir::{self, VoteFile};

const CHECKSUM_FIELD: &str = r#","checksum":"#;

enum NotesFile {
    Intact(Box<StartNotes>),
    Missing,
    Damaged(String),
}

/// For a directory without a member. Damaged notes count as lost ones there, which the rules allow for.
pub(super) fn read_notes(config: &Config) -> Result<Option<StartNotes>, Error> {
    match read(config)? {
        NotesFile::Intact(notes) => return Ok(Some(*notes)),
        NotesFile::Missing => {}
        NotesFile::Damaged(error) => tracing::warn!(error, "ignoring the corrupt file member/auto.json"),
    }
    Ok(None)
}

/// If the notes of this member are lost, the result says only that.
pub(super) fn read_notes_of(config: &Config, member: &ClusterView) -> Result<Option<StartNotes>, Error> {
    // That file is written after the first notes.
    let had_notes = || VoteFile::of(&config.data_dir, member.own, member.incarnation).read().is_some();
    let path = config.data_dir.join("member/auto.json");
    let cause = match read(config)? {
        NotesFile::Intact(notes) => return Ok(Some(*notes)),
        NotesFile::Missing if had_notes() => format!("{} is missing", path.display()),
        NotesFile::Missing => return Ok(None),
        NotesFile::Damaged(error) => format!("{} is damaged: {error}", path.display()),
    };
    let mut notes = StartNotes::default();
    (notes.own.member, notes.own.damage) = (member.own, Some(Damage::new(DamagedPart::Notes, cause)));
    Ok(Some(notes))
}

pub(super) fn write_notes(config: &Config, notes: &StartNotes) -> Result<(), Error> {
    let text = serde_json::to_string(notes).expect("the notes have only texts and numbers");
    let fields = text.strip_suffix('}').expect("the notes are an object");
    Ok(datadir::write_notes(&config.data_dir, &sealed(fields))?)
}

fn read(config: &Config) -> Result<NotesFile, Error> {
    let bytes = match datadir::read_notes(&config.data_dir) {
        Err(datadir::Error::Io { source, .. }) if Errno::from_io_error(&source) == Some(Errno::IO) => {
            return Ok(NotesFile::Damaged(source.to_string()));
        }
        read => read?,
    };
    let Some(text) = bytes.as_deref().map(String::from_utf8_lossy) else { return Ok(NotesFile::Missing) };
    if text.rsplit_once(CHECKSUM_FIELD).is_some_and(|(fields, _)| sealed(fields) != text.trim_end()) {
        return Ok(NotesFile::Damaged("checksum mismatch".to_owned()));
    }
    Ok(serde_json::from_str(&text)
        .map_or_else(|error| NotesFile::Damaged(error.to_string()), NotesFile::Intact))
}

fn sealed(fields: &str) -> String {
    format!("{fields}{CHECKSUM_FIELD}{}}}", checksum::of(&[fields.as_bytes()]))
}
