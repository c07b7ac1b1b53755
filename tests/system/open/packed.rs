//! Tests snapshots that were packed by the real gzip, zip, zstd and tar. The file names do not reveal the format.

use std::fs;
use std::process::Command;

use super::{Sandbox, assert_refused, output, succeeds};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Server, decklog_program};
use crate::support::small_disk::SmallDisk;

/// A sandbox with the snapshot `saved`, and an empty target server to restore into.
struct Packer {
    sandbox: Sandbox,
    target: Server,
}

impl Packer {
    async fn new(test: &str) -> Option<Self> {
        for tool in ["gzip", "zip", "zstd", "tar"] {
            peer_or_skip(test, tool)?;
        }
        Some(Self {
            sandbox: Sandbox::with_snapshot().await,
            target: Server::start(decklog_program(), &[]).await,
        })
    }

    /// Writes the output of a script to the file `packed`, through a pipe.
    fn pack(&self, script: &str) -> Vec<u8> {
        let script = format!("set -eo pipefail; rm -f made.zip; ({script}) | cat >packed");
        succeeds(Command::new("bash").args(["-c", &script]).current_dir(&self.sandbox.0));
        fs::read(self.sandbox.path("packed")).expect("it was written")
    }

    fn restore(&self, flags: &str) -> Command {
        let into = self.target.launch.client_url();
        self.sandbox
            .command(&format!("restore --from packed --only a --command-timeout=60s --into {into}{flags}"))
    }

    /// Restores the key `a` from the file `packed`, deletes the key again, and returns the value that it had.
    fn restored_value(&self, flags: &str) -> String {
        succeeds(&mut self.restore(flags));
        self.sandbox
            .ctl(&self.target.launch.client_url(), "get a --print-value-only; del a")
            .replacen("\n1\n", "", 1)
    }

    fn assert_open_and_restore_fail(&self, reason: &str) {
        assert_refused(&mut self.sandbox.command("open packed"), reason);
        assert_refused(&mut self.restore(""), reason);
        assert!(self.sandbox.copy_dirs().is_empty());
    }
}

#[tokio::test]
async fn each_format_is_recognized_by_its_content() {
    let Some(packer) = Packer::new("each_format_is_recognized_by_its_content").await else { return };
    packer.pack(
        "mkdir backup; cp saved backup/snapshot.db; echo text >notes; tar -czf backup/static.tar.gz notes",
    );
    for script in [
        "gzip <saved",
        "head -c 5000 saved | gzip; tail -c +5001 saved | gzip",
        "zstd <saved",
        // A skippable frame, as from pzstd.
        r"printf 'P*M\x18\1\0\0\0x'; head -c 5000 saved | zstd; tail -c +5001 saved | zstd",
        "zip -q made.zip notes saved; cat made.zip",
        "zip -q -0 made.zip saved; cat made.zip",
        "zip -q -fz made.zip saved; cat made.zip",
        // A streamed zip, as k3s and RKE2 write: each entry's sizes follow its data.
        "zip -q - saved",
        "tar -c saved",
        "tar -c --format=pax backup | zstd",
        "tar -cz backup; head -c 5000 /dev/zero",
        "zip -q -r - backup",
        "zip -q made.zip saved; tar -cz notes made.zip",
        "gzip <saved >inner; tar -c inner",
        "cp --sparse=always saved sparse; tar -cS sparse",
    ] {
        packer.pack(script);
        assert_eq!(packer.restored_value(""), "1", "{script}");
    }
    let opened =
        succeeds(&mut packer.sandbox.command("open packed -- decklog ctl --command-timeout=60s get a"));
    assert_eq!(opened.stdout_text(), "a\n1\n");
    assert!(opened.stderr_text().starts_with("Opened sparse in packed: revision 2"), "{opened:?}");
    assert!(packer.sandbox.copy_dirs().is_empty());
    assert_refused(
        &mut packer.sandbox.command("open backup"),
        "specify the file, such as backup/snapshot.db",
    );
}

#[tokio::test]
async fn several_snapshots_are_listed_and_names_are_not_used_as_paths() {
    let Some(packer) = Packer::new("several_snapshots_are_listed_and_names_are_not_used_as_paths").await
    else {
        return;
    };
    let (sandbox, url) = (&packer.sandbox, packer.target.launch.client_url());
    sandbox.ctl(&url, "put a 2; snapshot save second; del a");
    packer.pack(r"zip -q made.zip second; tar -czP --transform 's,saved,../out\nside,' saved made.zip");
    for mut command in [sandbox.command("open packed"), packer.restore(""), packer.restore(" --entry 3")] {
        let output = output(&mut command);
        let stderr = output.stderr_text();
        let lines: Vec<&str> = stderr.lines().collect();
        assert!(
            output.code == Some(1) && lines.len() == 3 && lines[0].contains("--entry NUMBER"),
            "{stderr}"
        );
        assert!(
            lines[1].starts_with(r"  1: ../out\nside, ") && lines[2].starts_with("  2: second in made.zip, "),
            "{stderr}"
        );
    }
    assert_eq!([" --entry 1", " --entry 2"].map(|flag| packer.restored_value(flag)), ["1", "2"]);
    assert!(!sandbox.path("out\nside").exists() && sandbox.copy_dirs().is_empty());
    // A damaged snapshot in the archive must be reported, because the user may have meant that entry.
    packer.pack("(head -c 4096 /dev/zero; cat second) >newer.db; tar -c saved newer.db");
    let stderr = succeeds(&mut packer.restore(" --dry-run")).stderr_text();
    assert!(stderr.contains("skipped newer.db in packed"), "{stderr}");
    assert_refused(&mut sandbox.command("open saved --entry 1"), "saved is not an archive");
}

#[tokio::test]
async fn a_damaged_or_truncated_file_fails_and_changes_nothing() {
    let Some(packer) = Packer::new("a_damaged_or_truncated_file_fails_and_changes_nothing").await else {
        return;
    };
    // The snapshot's digest is removed, so only the archive's checksum can detect corruption.
    packer.pack(
        "head -c -32 saved >db; head -c 20000 /dev/urandom >>db; truncate -s %512 db; echo text >notes",
    );
    for script in ["gzip <db", "zstd <db", "zip -q - db", "tar -cz db", "tar -c db | zstd"] {
        let whole = packer.pack(script);
        let mut flipped = whole.clone();
        flipped[whole.len() / 2] ^= 1;
        for bytes in [&flipped, &whole[..whole.len() / 2], &whole[..whole.len() - 3], &whole[..5]] {
            fs::write(packer.sandbox.path("packed"), bytes).expect("written");
            packer.assert_open_and_restore_fail("cannot unpack");
        }
    }
    for (script, reason) in [
        ("tar -cf whole saved; head -c 9000 whole", "cannot unpack packed"),
        ("head -c 9000 saved | gzip", "packed is not an etcd snapshot: the file is truncated"),
        ("head -c -8 saved >bad; echo damaged >>bad; tar -c bad", "bad in packed is damaged"),
        ("zip -q -P secret - saved", "Password required"),
        ("tar -cz notes", "packed contains no snapshot"),
        (
            "cp saved deep; for _ in {1..9}; do gzip deep; mv deep.gz deep; done; cat deep",
            "too many nested archives",
        ),
    ] {
        packer.pack(script);
        packer.assert_open_and_restore_fail(reason);
    }
    let mut archive = tar::Builder::new(fs::File::create(packer.sandbox.path("packed")).expect("created"));
    let mut header = tar::Header::new_gnu();
    header.set_size(0);
    archive.append_data(&mut header, "a".repeat(20 << 20), &[][..]).expect("written");
    drop(archive);
    packer.assert_open_and_restore_fail("a header is too long");
    assert_eq!(packer.target.metric("etcd_mvcc_put_total"), 0.0);
}

#[tokio::test]
async fn unpacking_stops_before_the_disk_is_full() {
    const TEST: &str = "unpacking_stops_before_the_disk_is_full";
    let Some(packer) = Packer::new(TEST).await else { return };
    let disks = [("tiny", 16), ("small", 110)];
    // The snapshot's header declares far less data than the unpacked file contains.
    packer.pack("(cat saved; head -c 200M /dev/zero) | zstd");
    for ((name, mebibytes), reason) in disks.into_iter().zip(["the copy needs", "it is nearly full after"]) {
        let Some(disk) = SmallDisk::mount(TEST, &packer.sandbox.path(name), mebibytes) else { return };
        assert_refused(packer.restore("").env("TMPDIR", &disk.path), reason);
        assert_eq!(fs::read_dir(&disk.path).expect("listed").count(), 0);
    }
}
