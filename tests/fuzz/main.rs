//! Runs the fuzz targets without a fuzzer, so that they keep working. `run.sh` fuzzes them.

mod targets;

use std::fs;
use std::path::Path;

use targets::TARGETS;

/// The number of positions in a seed that are mutated, one at a time.
const CHANGES: usize = 40;

#[test]
fn seeds_are_accepted() {
    for target in TARGETS {
        for (number, seed) in (target.seeds)().iter().enumerate() {
            assert!((target.run)(seed), "{} refuses seed {number}", target.name);
        }
    }
}

/// If a checksum refused every change, a fuzzer would never reach the parser.
#[test]
fn changed_seeds_get_past_checksums() {
    for target in TARGETS {
        let seed = (target.seeds)().remove(0);
        let is_accepted = |position: &usize| {
            let mut changed = seed.clone();
            changed[*position] ^= 1;
            (target.run)(&changed)
        };
        let positions = (0..CHANGES).map(|number| number * seed.len() / CHANGES);
        let accepted = positions.filter(is_accepted).count();
        assert!((CHANGES / 5..CHANGES).contains(&accepted), "{} accepts {accepted} changes", target.name);
    }
}

/// `run.sh` takes the names of the targets from their files.
#[test]
fn every_target_has_its_file() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/targets");
    for target in TARGETS {
        assert!(dir.join(target.name).with_extension("rs").exists(), "{}", target.name);
    }
    assert_eq!(fs::read_dir(dir).expect("the folder is listed").count(), TARGETS.len());
}
