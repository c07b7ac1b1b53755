//! Tests block files on a real file system.

use super::*;

fn open(directory: &Path) -> BlockFiles {
    BlockFiles::open(directory.join("blocks")).expect("opened")
}

#[test]
fn startup_counts_the_extents_in_use() {
    let directory = tempfile::tempdir().expect("a folder");
    let kept = open(directory.path()).write(&[&[0; 1000], &[1; 1000], &[2; 1000]]).expect("written")[1];
    let files = open(directory.path());
    files.mark_in_use(vec![kept]).expect("the extent exists");
    assert_eq!(files.usage()[&1].dead_bytes(), 2000);
    assert_eq!(files.read(kept).expect("read"), [1; 1000]);
    // Dead bytes are never overwritten.
    let next = files.write(&[&[7; 100]]).expect("written")[0];
    assert_eq!(next.start, 3000);
    let beyond = Extent { start: next.start + 100, ..next };
    let within = Extent { start: kept.start + 1, length: 1, ..kept };
    for wrong in [beyond, within] {
        assert!(matches!(open(directory.path()).mark_in_use(vec![kept, wrong]), Err(Error::Damaged { .. })));
    }
}

#[test]
fn freed_extents_stay_missing() {
    for end in [1000, 0] {
        let directory = tempfile::tempdir().expect("a folder");
        let files = open(directory.path());
        let blocks = files.write(&[&[0; 1000], &[1; 1000]]).expect("written");
        files.free(&blocks);
        files.seal(1).and_then(|()| files.truncate(1, end)).expect("shortened");
        assert_eq!(files.path(1).exists(), end > 0);
        let files = open(directory.path());
        assert_eq!(files.write(&[&[7; 3000]]).expect("written")[0].file, 2);
        assert!(matches!(files.read(blocks[1]), Err(Error::Damaged { .. })));
        assert!(matches!(files.mark_in_use(blocks), Err(Error::Damaged { .. })));
    }
}

#[test]
fn few_files_stay_open() {
    let directory = tempfile::tempdir().expect("a folder");
    let files = BlockFiles { file_bytes: 1, max_open: 3, ..open(directory.path()) };
    let blocks: Vec<_> = (0..10).flat_map(|byte| files.write(&[&[byte]]).expect("written")).collect();
    files.sync().expect("synced");
    assert!(blocks.iter().flat_map(|block| files.read(*block).expect("read")).eq(0..10));
    assert_eq!((files.usage().len(), files.open.read().len()), (10, 3));
}
