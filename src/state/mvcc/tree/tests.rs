//! Compares the tree with a plain map over random histories.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::base::ids::FullRevision;
use crate::base::yielding::YieldCounter;

/// Every version of every key.
type Model = BTreeMap<Vec<u8>, Vec<Version>>;

fn next_version(model: &Model, key: &[u8], main: i64, delete: bool) -> Version {
    let modified = FullRevision::new(main, 0);
    let bytes = 9 + main as usize * 37 % 1000;
    let before = model.get(key).and_then(|versions| versions.last());
    match before {
        _ if delete => Version::tombstone(modified),
        Some(before) if !before.is_tombstone() => {
            Version::put(modified, bytes, before.created, before.version + 1)
        }
        _ => Version::put(modified, bytes, Revision(main), 1),
    }
}

fn compact_model(model: &mut Model, at: i64) {
    for versions in model.values_mut() {
        if let Some(visible) = versions.iter().rposition(|version| version.modified().main.0 <= at) {
            let dropped = versions[visible].is_tombstone() && versions[visible].modified().main.0 < at;
            versions.drain(..visible + usize::from(dropped));
        }
    }
    model.retain(|_, versions| !versions.is_empty());
}

fn check(tree: &Tree, model: &Model) {
    let all: Model = tree
        .range(&[], None)
        .map(|entry| (entry.key().to_vec(), entry.history().versions().collect()))
        .collect();
    assert_eq!(&all, model);
    assert!(tree.descending(&[], None).map(|entry| entry.key()).eq(model.keys().rev().map(Vec::as_slice)));
    let live = model.values().filter(|versions| !versions.last().unwrap().is_tombstone()).count();
    assert_eq!(tree.live(), live as u64);
    assert_eq!(tree.live_bytes(&[], None), model.values().map(|versions| live_bytes(versions)).sum::<u64>());
}

fn live_bytes(versions: &[Version]) -> u64 {
    versions
        .last()
        .filter(|newest| !newest.is_tombstone())
        .map_or(0, |newest| newest.location.length() as u64)
}

fn check_ranges(tree: &Tree, model: &Model, from: &[u8], to: &[u8]) {
    let expected: Vec<_> = model.iter().filter(|(key, _)| from <= &key[..] && &key[..] < to).collect();
    let found: Vec<_> = tree.range(from, Some(to)).map(|entry| entry.key().to_vec()).collect();
    assert_eq!(found, expected.iter().map(|(key, _)| (*key).clone()).collect::<Vec<_>>());
    let descending = tree.descending(from, Some(to)).map(|entry| entry.key());
    assert!(descending.eq(found.iter().rev().map(Vec::as_slice)));
    let live = expected.iter().filter(|(_, versions)| !versions.last().unwrap().is_tombstone()).count();
    assert_eq!(tree.count_live(from, Some(to)), live as u64);
    assert_eq!(
        tree.live_bytes(from, Some(to)),
        expected.iter().map(|(_, versions)| live_bytes(versions)).sum::<u64>()
    );
    let mut are_live: Vec<_> =
        expected.iter().map(|(_, versions)| !versions.last().unwrap().is_tombstone()).collect();
    for direction in [Direction::Ascending, Direction::Descending] {
        let visited = |live, at_most| tree.count_visited((from, Some(to)), direction, live, None, at_most);
        assert_eq!(visited(usize::MAX, usize::MAX), expected.len());
        if live == expected.len() {
            assert_eq!(visited(3, usize::MAX), live.min(3));
        }
        let through_first = are_live.iter().position(|is_live| *is_live);
        let through_first = through_first.map_or(expected.len(), |position| position + 1);
        assert!((through_first..through_first + LEAF_KEYS).contains(&visited(1, usize::MAX)));
        assert!(visited(usize::MAX, 1) <= LEAF_KEYS);
        are_live.reverse();
    }
}

/// Checks the tree's key counts at the older revision `at` against the model.
fn check_count(tree: &Tree, model: &Model, (from, to): (&[u8], &[u8]), at: i64) {
    let in_range: Vec<_> = model.iter().filter(|(key, _)| from <= &key[..] && &key[..] < to).collect();
    let visible = |versions: &[Version]| {
        versions.iter().rfind(|version| version.modified().main.0 <= at).is_some_and(|it| !it.is_tombstone())
    };
    let exist = in_range.iter().filter(|(_, versions)| visible(versions)).count();
    assert_eq!(tree.count(from, Some(to), Revision(at), &YieldCounter::new(false)), exist as u64, "at {at}");
    let changed_later =
        in_range.iter().filter(|(_, versions)| versions.last().unwrap().since().0 > at).count();
    let examined = tree.count_examined(from, Some(to), Revision(at), usize::MAX);
    // A whole leaf is examined for each key created or deleted after `at`, and at each end of the range.
    let leaves = changed_later + 2;
    assert!(
        (changed_later..=leaves * LEAF_KEYS).contains(&examined),
        "{examined} examined for {changed_later} changes"
    );
    assert!(tree.count_examined(from, Some(to), Revision(at), 1) <= LEAF_KEYS);
    let first =
        in_range.iter().position(|(_, versions)| visible(versions)).map_or(in_range.len(), |it| it + 1);
    let visited =
        tree.count_visited((from, Some(to)), Direction::Ascending, 1, Some(Revision(at)), usize::MAX);
    assert!((first..first + LEAF_KEYS).contains(&visited), "{visited} passed to find {first}");
}

#[derive(Clone, Debug)]
enum Step {
    Put(u16),
    Delete(u16),
    Compact(u8),
    Snapshot,
    Range(u16, u16),
    Count(u16, u16, u8),
}

fn key(number: u16) -> Vec<u8> {
    // Keys differ in length, so that some are prefixes of others.
    format!("k{number}").into_bytes()
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => (0u16..2000).prop_map(Step::Put),
        4 => (0u16..2000).prop_map(Step::Delete),
        1 => any::<u8>().prop_map(Step::Compact),
        1 => Just(Step::Snapshot),
        2 => (0u16..2000, 0u16..2000).prop_map(|(from, to)| Step::Range(from, to)),
        2 => (0u16..2000, 0u16..2000, any::<u8>()).prop_map(|(from, to, at)| Step::Count(from, to, at)),
    ]
}

proptest! {
    #![proptest_config(crate::tests::seeds::properties(48))]

    #[test]
    fn trees_and_their_clones_match_a_map(steps in proptest::collection::vec(step(), 1..1500)) {
        let (mut tree, mut model) = (Tree::default(), Model::new());
        let (mut main, mut compacted) = (1, 0);
        let mut snapshots = Vec::new();
        for step in steps {
            match step {
                Step::Put(number) | Step::Delete(number) => {
                    let delete = matches!(step, Step::Delete(_));
                    let key = key(number);
                    if delete && tree.get(&key).is_none_or(|history| history.newest.is_tombstone()) {
                        continue;
                    }
                    main += 1;
                    let version = next_version(&model, &key, main, delete);
                    assert_eq!(tree.push(&key, |_| version), version);
                    model.entry(key).or_default().push(version);
                }
                Step::Compact(part) => {
                    compacted = compacted.max(main * i64::from(part) / 255);
                    compact_model(&mut model, compacted);
                    let mut from = Some(Vec::new());
                    while let Some(key) = from {
                        from = tree.compact_leaf(&key, Revision(compacted));
                    }
                    check(&tree, &model);
                }
                Step::Snapshot => snapshots.push((tree.clone(), model.clone())),
                Step::Range(from, to) => check_ranges(&tree, &model, &key(from), &key(to)),
                Step::Count(from, to, part) => {
                    let at = compacted + (main - compacted) * i64::from(part) / 255;
                    check_count(&tree, &model, (&key(from), &key(to)), at);
                }
            }
        }
        check(&tree, &model);
        for (tree, model) in &snapshots {
            check(tree, model);
        }
    }

    /// The longer histories fill several batches, which a second thread inserts.
    #[test]
    fn a_tree_built_at_startup_matches_a_map(changes in proptest::collection::vec((0u16..2000, any::<bool>()), 0..4000)) {
        let (mut builder, mut model) = (TreeBuilder::default(), Model::new());
        for (main, (number, delete)) in (2..).zip(&changes) {
            let version = next_version(&model, &key(*number), main, *delete);
            builder.push(&key(*number), version);
            model.entry(key(*number)).or_default().push(version);
        }
        let tree = builder.finish();
        check(&tree, &model);
        for (key, versions) in &model {
            assert_eq!(tree.get(key).map(|history| history.newest), versions.last().copied());
        }
        check_ranges(&tree, &model, b"k15", b"k7");
        check_count(&tree, &model, (b"k", b"l"), changes.len() as i64 / 2);
    }
}

#[test]
fn keys_in_order_fill_the_leaves() {
    let mut tree = Tree::default();
    for number in 0..100_000u32 {
        let version = Version::put(FullRevision::new(2, number), 9, Revision(2), 1);
        tree.push(format!("key{number:08}").as_bytes(), |_| version);
    }
    assert_eq!(tree.live(), 100_000);
    assert_eq!(tree.count_live(b"key00000010", Some(b"key00000020")), 10);
    assert_eq!(tree.count_live(b"key00099990", None), 10);
    assert_eq!(tree.live_bytes(b"key00000010", Some(b"key00090010")), 9 * 90_000);
    assert_eq!(tree.range(b"key00050000", None).count(), 50_000);
    assert_eq!(tree.descending(b"key00000010", Some(b"key00090010")).count(), 90_000);
}

/// Keys may be large, so a new version must not copy those of its leaf.
#[test]
fn a_clone_shares_the_keys_of_a_changed_leaf() {
    let mut tree = Tree::default();
    for key in [b"a", b"b"] {
        tree.push(key, |_| Version::put(FullRevision::new(2, 0), 9, Revision(2), 1));
    }
    let clone = tree.clone();
    tree.push(b"a", |_| Version::tombstone(FullRevision::new(3, 0)));
    let [changed, original] = [&tree, &clone].map(|tree| tree.entry(b"b").unwrap().key());
    assert!(std::ptr::eq(changed, original));
    assert_eq!((tree.live(), clone.live()), (1, 2));
}
