//! Runs one member for a simulated year. The test advances the clock a day at a time, and waits for the daily jobs.

use std::collections::BTreeMap;
use std::fs;

use crate::chart::Curves;
use crate::members::Members;
use crate::{retry, setting};

const DAY: u64 = 24 * 3600;
/// The default of `--backup-keep`.
const KEPT_DAYS: u64 = 7;
/// After this many days, the backup has reached its full size and is being pruned.
const WARM_UP_DAYS: u64 = 14;
const FULL_BACKUP: &str = "wrote a full backup";
const ROW_CHECK: &str = "verified the store's rows";
/// The daily verification takes a step this often.
const CHECK_STEP_SECONDS: u64 = 301;

#[tokio::test]
async fn member_runs_for_a_simulated_year() {
    // With the short batch interval, each write wakes the store thread immediately.
    let flags = ["--backend-batch-interval=5ms", "--auto-compaction-retention=1h"];
    let (mut members, days) = (Members::start(1, &flags).await, setting("DECKLOG_SOAK_DAYS", 365));
    let (mut curves, mut values, mut first) = (Curves::default(), BTreeMap::new(), None);
    for day in 1..=days {
        if day == 1 || (day % 60 == 0 && day + 30 < days) {
            curves.start_phase(&format!("day {day}"));
        }
        let count = |text| members.log(0).matches(text).count();
        let jobs = [(FULL_BACKUP, count(FULL_BACKUP), 1), (ROW_CHECK, count(ROW_CHECK), CHECK_STEP_SECONDS)];
        members.clock.advance(DAY);
        for (text, before, seconds) in jobs {
            let started = std::time::Instant::now();
            while count(text) == before {
                assert!(started.elapsed() < crate::LIMIT, "day {day} lacks {text:?}");
                let value = format!("day {day}, write {}", values.len());
                values.insert(members.write(&value).await, value);
                tokio::time::sleep(crate::POLL_INTERVAL).await;
                members.clock.advance(seconds);
            }
        }
        curves.add(vec![members.level(0)]);
        first = first.or((day == WARM_UP_DAYS).then(|| members.level(0)));
    }
    curves.draw("year");
    let first = first.expect("the run is longer than its warm-up");
    retry(|| async { members.level(0).check_near(first) }).await;
    println!("day {WARM_UP_DAYS}: {first}\nday {days}: {}", members.level(0));
    let count = |text| members.log(0).matches(text).count() as u64;
    let [compactions, warnings] = ["automatic compaction started", "renew that CA"].map(count);
    println!(
        "{} bases, {} checks of the rows, {compactions} compactions, {warnings} warnings",
        count(FULL_BACKUP),
        count(ROW_CHECK)
    );
    assert!(compactions >= days / 2 && (warnings > 0) == (members.clock.seconds_ahead() > 350 * DAY));
    restore_oldest_point(&mut members, &values, days).await;
}

/// Restores the backup's oldest restore point, and checks its age and content. `values` maps each revision to the value
/// written at it.
async fn restore_oldest_point(members: &mut Members, values: &BTreeMap<i64, String>, days: u64) {
    members.stop(0);
    let span = members.backup_span();
    let oldest = span["from"]["revision"].as_i64().expect("the backup has moments");
    let (_, expected) = values.range(..=oldest).next_back().expect("the first days are pruned");
    println!("the backup has {} bases, and begins at {expected}", span["bases"]);
    let kept = [KEPT_DAYS, KEPT_DAYS + 1].map(|kept| format!("day {},", days - kept));
    assert!(kept.iter().any(|day| expected.starts_with(day)), "{span}");
    fs::remove_dir_all(members.member_dir(0).join("data")).expect("the data is removed");
    members.run(&format!("restore --from=backup --revision={oldest} {}", members.member_flags(0)));
    members.start_again(0);
    assert_eq!(&members.read(0).await, expected);
}
