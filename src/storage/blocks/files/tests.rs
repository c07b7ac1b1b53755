//! Block files on a real file system.

use super::*;

fn open(folder: &Path) -> BlockFiles {
    BlockFiles::open(folder.join("blocks")).expect("opened")
}

fn pages_on_disk(files: &BlockFiles) -> u64 {
    files.size_on_disk() / PAGE_BYTES
}

#[test]
fn freed_blocks_release_their_space() {
    const LENGTH: usize = 10_000;
    let folder = tempfile::tempdir().expect("a folder");
    let files = open(folder.path());
    let bytes: Vec<Vec<u8>> = (1..=40).map(|byte| vec![byte; LENGTH]).collect();
    let blocks = files.write(&bytes.iter().map(Vec::as_slice).collect::<Vec<_>>()).expect("written");
    files.sync().expect("synced");
    let whole = pages_on_disk(&files);
    assert!(whole >= 98, "{whole}");
    // Every second block is freed. A page that it shares with a neighbour is freed only with that neighbour.
    let (odd, even): (Vec<_>, Vec<_>) =
        blocks.iter().partition(|block| block.start as usize / LENGTH % 2 == 1);
    files.free(&odd);
    let half = pages_on_disk(&files);
    assert!((whole / 2..whole * 3 / 4).contains(&half), "{half} of {whole}");
    for (block, bytes) in blocks.iter().zip(&bytes).step_by(2) {
        assert_eq!(&files.read(*block).expect("read"), bytes);
    }
    files.free(&even);
    // The last page is not full. The file system may also need one to record the holes.
    assert!(pages_on_disk(&files) <= 2);
}

#[test]
fn a_start_keeps_only_extents_in_use() {
    let folder = tempfile::tempdir().expect("a folder");
    let files = open(folder.path());
    let written = [0, 1, 2].map(|byte| {
        let bytes = vec![byte; 3 << 20];
        files.write(&[&bytes, &bytes]).expect("written")
    });
    drop(files);
    let files = open(folder.path());
    let [_, [kept, _], _] = written.each_ref().map(|blocks| [blocks[0], blocks[1]]);
    files.keep(vec![kept]).expect("the extent exists");
    files.free_leftovers().expect("freed");
    assert_eq!(files.size_on_disk(), 3 << 20);
    assert_eq!(files.read(kept).expect("read"), vec![1; 3 << 20]);
    // Unused space is never overwritten.
    let next = files.write(&[&[7; 100]]).expect("written")[0];
    assert_eq!(u64::from(next.start), 18 << 20);
    drop(files);
    let files = open(folder.path());
    let beyond = Extent { start: next.start + 100, ..next };
    assert!(matches!(files.keep(vec![kept, beyond]), Err(Error::Damaged { .. })));
    let within = Extent { start: kept.start + 1, length: 1, ..kept };
    assert!(matches!(files.keep(vec![kept, within]), Err(Error::Damaged { .. })));
    let files = open(folder.path());
    files.keep(Vec::new()).expect("nothing is missing");
    files.free_leftovers().expect("freed");
    assert_eq!(fs::read_dir(folder.path().join("blocks")).expect("listed").count(), 0);
}

#[test]
fn an_unused_file_is_removed() {
    let folder = tempfile::tempdir().expect("a folder");
    let files = BlockFiles { file_bytes: 4 << 20, ..open(folder.path()) };
    let large = vec![1; 3 << 20];
    let blocks: Vec<_> = (0..3).flat_map(|_| files.write(&[&large]).expect("written")).collect();
    assert_eq!(blocks.iter().map(|block| block.file).collect::<Vec<_>>(), [1, 1, 2]);
    assert!(files.sparse().is_empty());
    files.free(&[blocks[0]]);
    files.free(&[blocks[2]]);
    assert_eq!(fs::read_dir(folder.path().join("blocks")).expect("listed").count(), 2);
    files.free(&[blocks[1]]);
    assert_eq!(
        fs::read_dir(folder.path().join("blocks")).expect("listed").count(),
        1,
        "the last file remains"
    );
    assert!(matches!(files.read(blocks[0]), Err(Error::Damaged { .. })));
    let more = [files.write(&[&large]).expect("written"), files.write(&[&large]).expect("written")].concat();
    assert_eq!(more.iter().map(|block| block.file).collect::<Vec<_>>(), [2, 3]);
    let (small, rest) = large.split_at(1 << 10);
    let last = files.write(&[rest, small]).expect("written");
    let next = files.write(&[small]).expect("written");
    assert_eq!((last[1].file, next[0].file), (3, 4));
    files.free(&[more[1], last[0]]);
    assert_eq!(files.sparse().into_iter().collect::<Vec<_>>(), [3]);
    // The last file is removed as soon as there is another.
    let filling = files.write(&[&large, &large]).expect("written");
    files.free(&[&next[..], &filling].concat());
    files.write(&[small]).expect("written");
    assert!(!files.path(4).exists() && files.path(5).exists());
}

#[test]
fn deferred_holes_survive_a_restart_and_spare_their_neighbours() {
    for restarts in [false, true] {
        let folder = tempfile::tempdir().expect("a folder");
        let mut files = BlockFiles { file_bytes: 1 << 20, ..open(folder.path()) };
        let bytes = [7; 10_000];
        let blocks = files.write(&[&bytes[..]; 900]).expect("written");
        let third = |first| blocks.iter().copied().skip(first).step_by(3).collect::<Vec<_>>();
        let kept = [third(0), files.write(&[&bytes]).expect("written")].concat();
        files.sync().expect("synced");
        let whole = files.size_on_disk();
        files.free(&third(1));
        assert!(files.sparse().is_empty());
        let before = files.size_on_disk();
        files.free(&third(2));
        assert_eq!(files.size_on_disk(), before, "small holes wait for the earlier ones");
        if restarts {
            files = open(folder.path());
            files.keep(kept.clone()).expect("the extents exist");
            files.free_leftovers().expect("freed");
        }
        assert!(files.size_on_disk() > whole * 3 / 4);
        assert_eq!(files.sparse(), [1].into(), "a file takes at most twice its contents");
        // Adjacent holes have become one.
        let steps = (0..).take_while(|_| files.punch_deferred()).count();
        assert!(steps <= kept.len().div_ceil(SMALL_HOLES_AT_ONCE), "{steps}");
        assert!(files.size_on_disk() < whole / 2 && files.sparse().is_empty());
        assert!(kept.iter().all(|block| files.read(*block).expect("read") == bytes));
    }
}
