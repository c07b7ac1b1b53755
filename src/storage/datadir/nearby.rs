//! Searches for existing data that an operator may have meant to use when a new cluster is bootstrapped: members, WALs,
//! snapshots and backups. The search only reads, ignores errors, and does a bounded amount of work. A file system may
//! hang, so callers must use a timeout.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::fs::{self, File, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::layout::{MEMBER, holds_etcd_data};
use super::{DataDirPaths, MemberIdentity, RestoreMark, ServerKind, identity};

/// The data directories that packages, container images and guides commonly use.
const USUAL_DIRS: [&str; 7] = [
    "/var/lib/etcd",
    "/var/lib/decklog",
    "/var/etcd",
    "/bitnami/etcd",
    "/var/lib/rancher/etcd",
    "/etcd-data",
    "/data",
];
/// In the search for existing data, a directory with one of these words in its name is searched one level deeper.
const KEYWORDS: [&str; 6] = ["etcd", "decklog", "data", "backup", "snap", "restore"];
/// Top-level directories that are skipped, because they hold no data or are automounted on access.
const SYSTEM_DIRS: [&str; 10] = ["boot", "dev", "efi", "home", "misc", "net", "proc", "run", "sys", "usr"];
/// Directories that are skipped on macOS, which prompts the user before a process may read them or their
/// subdirectories.
const GUARDED_BY_MACOS: [&str; 6] = ["Desktop", "Documents", "Downloads", "Library", "Pictures", "Volumes"];
const MAX_LEVELS: usize = 3;
const MAX_DIRS: usize = 500;
const MAX_ENTRIES_PER_DIR: usize = 200;
const MAX_FINDINGS: usize = 10;
/// The offset and value of the magic number in the first page of a bbolt file.
const BBOLT_MAGIC: (u64, u32) = (16, 0xED0C_DAED);
/// The size of the digest that follows the whole pages of an etcd snapshot file.
const DIGEST_BYTES: u64 = 32;

/// Existing data, such as a member or a backup, that was found on this host and that a newly bootstrapped cluster does
/// not use.
pub(crate) struct NearbyData {
    what: &'static str,
    path: PathBuf,
}

impl fmt::Display for NearbyData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.path.display(), self.what)
    }
}

struct Search<'a> {
    local: &'a MemberIdentity,
    local_wal: Option<(u64, u64)>,
    /// The directories to visit, each with its depth below the starting point of the search.
    queue: VecDeque<(PathBuf, usize)>,
    /// The visited directories, by device and inode, because symbolic links can give one directory several paths.
    seen: BTreeSet<(u64, u64)>,
    found: Vec<NearbyData>,
}

/// Searches for existing data in and around the directories of the new member `local`, the working directory and
/// commonly used data directories. Returns the nearest data first. Skips `backup`, the member's own backup directory,
/// because the caller checks it.
pub(crate) fn find_nearby(
    paths: &DataDirPaths,
    local: &MemberIdentity,
    backup: Option<&Path>,
) -> Vec<NearbyData> {
    let local_wal = fs::metadata(&paths.wal_dir).ok().map(|found| id(&found));
    let mut search =
        Search { local, local_wal, queue: VecDeque::new(), seen: BTreeSet::new(), found: Vec::new() };
    let skipped = [&*paths.member_dir].into_iter().chain(backup);
    search.seen.extend(skipped.filter_map(|dir| fs::metadata(dir).ok()).map(|found| id(&found)));
    // For a symbolic link, search the parent directories of both the link and its target.
    let variants = |path: &Path| [std::path::absolute(path), fs::canonicalize(path)].into_iter().flatten();
    let parents = |path: &Path| variants(path).filter_map(|path| Some(path.parent()?.to_owned()));
    let local_dirs = [&paths.root, &paths.wal_dir];
    let near = local_dirs.into_iter().flat_map(|dir| variants(dir).chain(parents(dir)));
    let usual = USUAL_DIRS.into_iter().chain(["/"]).map(PathBuf::from);
    search.queue.extend(near.chain(variants(Path::new("."))).chain(usual).map(|dir| (dir, 0)));
    for _ in 0..MAX_DIRS {
        let Some((dir, level)) = search.queue.pop_front() else { break };
        search.visit(&dir, level);
    }
    search.found.truncate(MAX_FINDINGS);
    search.found
}

impl DataDirPaths {
    /// Returns a subdirectory of the data directory that is itself the data directory of a Decklog or etcd member.
    pub(crate) fn nested_member(&self) -> Option<PathBuf> {
        let children = fs::read_dir(&self.root).ok()?.flatten().take(MAX_ENTRIES_PER_DIR);
        children
            .map(|child| child.path())
            .find(|child| child.join(MEMBER).is_dir() && super::is_initialised(child))
    }
}

impl Search<'_> {
    fn visit(&mut self, dir: &Path, level: usize) {
        let found = match fs::metadata(dir) {
            Ok(found) if found.is_dir() && self.seen.insert(id(&found)) => fs::read_dir(dir),
            Ok(_) => return,
            Err(error) => Err(error),
        };
        let entries = match found {
            Ok(entries) => entries.flatten().take(MAX_ENTRIES_PER_DIR),
            Err(error) => {
                // The data directory of a packaged etcd is not readable by other users, so report it by its name alone.
                if error.kind() == ErrorKind::PermissionDenied && has_word(dir, &["etcd", "decklog"]) {
                    self.add("a directory that this user cannot read", dir);
                }
                return;
            }
        };
        let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
        paths.sort();
        if fs::metadata(dir).is_ok_and(|found| Some(id(&found)) == self.local_wal) {
            paths.retain(|path| !is_segment(&path.file_name().unwrap_or_default().to_string_lossy()));
        }
        let is_used = fs::metadata(dir.join(MEMBER)).is_ok_and(|member| !self.seen.insert(id(&member)));
        if !is_used && let Some(what) = kind_of(dir, &paths) {
            if !self.is_peer(dir) {
                self.add(what, dir);
            }
            return;
        }
        let goes_deeper = level == 0 || (level < MAX_LEVELS && has_word(dir, &KEYWORDS));
        let is_system_dir = |path: &Path| {
            SYSTEM_DIRS.iter().any(|name| path == Path::new("/").join(name))
                || (cfg!(portable) && GUARDED_BY_MACOS.iter().any(|name| path.ends_with(name)))
        };
        for path in paths.into_iter().filter(|path| goes_deeper && !is_system_dir(path)) {
            match fs::metadata(&path) {
                Ok(found) if found.is_dir() => self.queue.push_back((path, level + 1)),
                Ok(found) if is_snapshot(&path, &found) => self.add("a snapshot", &path),
                _ => {}
            }
        }
    }

    /// Returns whether `dir` holds another member of the new cluster. Members on one host often have their data
    /// directories side by side.
    fn is_peer(&self, dir: &Path) -> bool {
        identity(dir)
            .is_ok_and(|other| other.cluster == self.local.cluster && other.member != self.local.member)
    }

    fn add(&mut self, what: &'static str, path: &Path) {
        self.found.push(NearbyData { what, path: path.to_owned() });
    }
}

/// Returns the kind of data that `dir` as a whole holds, such as a member or a backup. `paths` are its entries.
fn kind_of(dir: &Path, paths: &[PathBuf]) -> Option<&'static str> {
    let has = |is_wanted: fn(&str) -> bool| {
        paths.iter().filter_map(|path| path.file_name()?.to_str()).any(is_wanted)
    };
    Some(match ServerKind::of(dir) {
        Ok(Some(ServerKind::Etcd)) => "an etcd member",
        Ok(Some(ServerKind::Decklog)) => "a Decklog member",
        Err(_) if has(|name| name == MEMBER) => "a member that this user cannot read",
        _ if has(|name| name == "snap") && holds_etcd_data(dir).unwrap_or(false) => {
            "the contents of etcd's member/ directory"
        }
        _ if RestoreMark::is_in(dir) => "an unfinished restore",
        _ if has(is_timeline) => "a continuous backup",
        _ if has(is_segment) => "a WAL",
        _ => return None,
    })
}

fn is_timeline(name: &str) -> bool {
    name.strip_prefix("timeline-").is_some_and(|number| number.parse::<u64>().is_ok())
}

fn is_segment(name: &str) -> bool {
    let is_number = |stem: &str| stem.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    name.strip_suffix(".wal").is_some_and(is_number)
}

/// Returns whether a file is an etcd snapshot or a copy of etcd's database, which has no digest. Opens only files whose
/// size or name is plausible.
fn is_snapshot(path: &Path, metadata: &Metadata) -> bool {
    let is_plausible = match metadata.len() % 4096 {
        0 => has_word(path, &["db", "snap", "backup", "etcd"]),
        rest => rest == DIGEST_BYTES,
    };
    let ((offset, magic), mut bytes) = (BBOLT_MAGIC, [0; 4]);
    metadata.is_file()
        && is_plausible
        && File::open(path).and_then(|file| file.read_exact_at(&mut bytes, offset)).is_ok()
        && u32::from_le_bytes(bytes) == magic
}

fn has_word(path: &Path, words: &[&str]) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    words.iter().any(|word| name.contains(word))
}

fn id(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}
