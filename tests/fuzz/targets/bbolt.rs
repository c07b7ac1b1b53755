//! Snapshot files, for `snapshot status` and `snapshot restore`. Each part of the input is a page.

use std::io::Write;

use decklog::internal::state::{Export, Restore, SnapshotStatus};
use tempfile::NamedTempFile;

use super::{POSITION, SEPARATOR, commands, incoming_snapshot, members, parts, pass_on, put};
use super::{state_after, without_padding};

const PAGE_BYTES: usize = 4096;
/// The bytes of a meta page that its checksum covers. The checksum follows them.
const META: std::ops::Range<usize> = 16..72;

pub fn seeds() -> Vec<Vec<u8>> {
    // These values need a branch, and a leaf of two pages.
    let large = vec![put("a", 4100, 0), put("b", 1, 0), put("c", 1, 0)];
    [commands(), large].map(|commands| seed(&Export::new(state_after(commands)))).into()
}

fn seed(export: &Export) -> Vec<u8> {
    let mut file = export.layout().expect("the state is read").encode();
    let written = export.write(&mut |page| {
        file.extend(page);
        Ok(())
    });
    written.expect("the state is read");
    file.chunks(PAGE_BYTES).map(without_padding).collect::<Vec<_>>().join(SEPARATOR)
}

pub fn run(input: &[u8]) -> bool {
    let mut file = NamedTempFile::new().expect("a temporary file is created");
    for (number, part) in parts(input).into_iter().enumerate() {
        let mut page = part.to_vec();
        page.resize(PAGE_BYTES, 0);
        if number < 2 {
            let sum = fnv(&page[META]);
            page[META.end..][..8].copy_from_slice(&sum.to_le_bytes());
        }
        file.write_all(&page).expect("the page is written");
    }
    let status = SnapshotStatus::of(file.path());
    let restored = Restore::open(file.path(), None)
        .and_then(|restore| restore.fill(incoming_snapshot(), POSITION, &members(), &mut |_| {}));
    restored.map(pass_on).is_ok() && status.is_ok()
}

fn fnv(bytes: &[u8]) -> u64 {
    let add = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, add)
}
