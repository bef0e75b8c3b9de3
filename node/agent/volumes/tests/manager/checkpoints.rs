//! Checkpoints of a mounted volume.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::process::{Command, Stdio};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use test_wait::eventually;

use crate::fixture::{Fixture, SIZE, noise, run};

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn checkpoints_contain_every_change_and_an_idle_volume_has_none() {
    let mut fixture = Fixture::real().await;
    assert_eq!(fs::read_dir(fixture.path("a")).unwrap().count(), 0, "an agent without volumes has no files");
    let dir = fixture.mount().await;
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);

    let mut content = noise(8 << 20);
    fs::write(dir.join("file"), &content).unwrap();
    // An open file without a name makes a frozen image fail e2fsck until it is freed.
    let mut unnamed = tempfile::tempfile_in(&dir).unwrap();
    unnamed.write_all(b"temporary").unwrap();
    let first = fixture.checkpoint().await.unwrap();
    assert!(first.used_bytes >= 8 << 20 && first.used_bytes < 10 << 20, "{first:?}");
    assert!(fixture.read(&first, "file").await == content);

    fs::read(dir.join("file")).unwrap();
    assert_eq!(fixture.checkpoint().await, None);

    let file = File::options().write(true).open(dir.join("file")).unwrap();
    for offset in [5 << 20, 0, (8 << 20) - 1] {
        content[offset] ^= 1;
        file.write_all_at(&content[offset..=offset], offset as u64).unwrap();
        let next = fixture.checkpoint().await.unwrap();
        assert!(next.uploaded_bytes < 4 << 20, "{next:?}");
        assert!(fixture.read(&next, "file").await == content);
    }

    drop((file, unnamed));
    fs::write(dir.join("later"), "unsynced").unwrap();
    fixture.plan.checkpoint_interval_millis = 1;
    fixture.send();
    let periodic = fixture.record().await.checkpoint.unwrap();
    assert_eq!(fixture.read(&periodic, "later").await, b"unsynced");
    fixture.detach();
    fixture.finish().await;
}

#[tokio::test]
#[ignore = "needs root, a loop device and sqlite3"]
async fn a_database_that_is_written_without_pause_is_intact_in_every_checkpoint() {
    let mut fixture = Fixture::real().await;
    let database = fixture.mount().await.join("db");
    run(Command::new("sqlite3")
        .arg(&database)
        .arg("create table t(k integer primary key, v); create index i on t(v)"));
    let mut writer = Command::new("sqlite3").arg(&database).stdin(Stdio::piped()).spawn().unwrap();
    let mut input = writer.stdin.take().unwrap();
    let feeder = std::thread::spawn(move || {
        while input.write_all(b"replace into t values(abs(random()) % 2000, randomblob(500));\n").is_ok() {}
    });
    for _ in 0..5 {
        let checkpoint = loop {
            if let Some(checkpoint) = fixture.checkpoint().await {
                break checkpoint;
            }
        };
        let copy = fixture.extract(&checkpoint, "db").await;
        let journal = fixture.extract(&checkpoint, "db-journal").await;
        if journal.exists() {
            fs::rename(journal, format!("{}-journal", copy.display())).unwrap();
        }
        assert_eq!(run(Command::new("sqlite3").arg(&copy).arg("pragma integrity_check")), "ok\n");
    }
    writer.kill().unwrap();
    writer.wait().unwrap();
    feeder.join().unwrap();
    fixture.stop().await;
    fixture.finish().await;
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn a_full_volume_is_checkpointed_and_grown() {
    let mut fixture = Fixture::real().await;
    let dir = fixture.mount().await;
    let too_much = vec![1; SIZE as usize];
    assert_eq!(fs::write(dir.join("first"), &too_much).unwrap_err().kind(), ErrorKind::StorageFull);
    let written = fs::metadata(dir.join("first")).unwrap().len();
    fixture.stop().await;

    fixture.volume().size_bytes = 8 * SIZE;
    fs::write(fixture.mount().await.join("second"), &too_much).unwrap();
    let grown = fixture.stop().await;
    assert_eq!(grown.size_bytes, 8 * SIZE);
    assert!(fixture.read(&grown, "first").await == too_much[..written as usize]);
    assert!(fixture.read(&grown, "second").await == too_much);
    fixture.finish().await;
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn the_final_checkpoint_waits_for_the_last_user_of_the_file_system() {
    let mut fixture = Fixture::real().await;
    let dir = fixture.mount().await;
    let other = fixture.path("other");
    fs::create_dir(&other).unwrap();
    run(Command::new("mount").arg("--bind").args([&dir, &other]));
    fixture.detach();
    assert!(fixture.transfer_error().await.contains("still uses volume data"));

    fs::write(other.join("file"), "early").unwrap();
    let meanwhile = fixture.checkpoint().await.unwrap();
    assert!(fixture.volume().detached, "that checkpoint was not final");
    assert_eq!(fixture.read(&meanwhile, "file").await, b"early");

    fs::write(other.join("file"), "late").unwrap();
    umount2(&other, MntFlags::MNT_DETACH).unwrap();
    let last = fixture.stop().await;
    assert_eq!(fixture.read(&last, "file").await, b"late");
    eventually("the unmount", async || fixture.leftovers().without_image_pool().is_empty()).await;
    fixture.finish().await;
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn the_mount_namespace_of_another_process_does_not_delay_the_final_checkpoint() {
    let mut fixture = Fixture::real().await;
    fs::write(fixture.mount().await.join("file"), "data").unwrap();
    // The process exits when its input is closed, also if the test fails.
    let mut other = Command::new("unshare").args(["--mount", "cat"]).stdin(Stdio::piped()).spawn().unwrap();
    let name = format!("/proc/{}/comm", other.id());
    eventually("the namespace", async || fs::read_to_string(&name).ok().filter(|name| name == "cat\n")).await;
    let last = fixture.stop().await;
    assert_eq!(fixture.read(&last, "file").await, b"data");
    fixture.finish().await;
    other.wait().unwrap();
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn a_fragmented_volume_is_checkpointed_while_it_is_written() {
    const BLOCKS: u64 = 1_500;
    let mut fixture = Fixture::real().await;
    fixture.switch_to_small_disk().await;
    let file = File::create(fixture.mount().await.join("file")).unwrap();
    file.write_all_at(&vec![0; BLOCKS as usize * 8192], 0).unwrap();
    fixture.checkpoint().await.unwrap();
    let write = move |round: u64, block: u64| file.write_all_at(&round.to_be_bytes(), block * 8192).unwrap();
    (0..BLOCKS).for_each(|block| write(1, block));

    // The writer numbers its rounds, so at any instant the blocks have at most two values, the higher one first.
    let (running, stopped) = std::sync::mpsc::channel::<()>();
    let writer = std::thread::spawn(move || {
        for index in 2 * BLOCKS.. {
            if stopped.recv_timeout(Duration::from_micros(100)) == Err(RecvTimeoutError::Disconnected) {
                break;
            }
            write(index / BLOCKS, index % BLOCKS);
        }
    });
    let checkpoint = fixture.checkpoint().await.unwrap();
    drop(running);
    writer.join().unwrap();
    let content = fixture.read(&checkpoint, "file").await;
    let rounds: Vec<_> =
        content.chunks(8192).map(|block| u64::from_be_bytes(block[..8].try_into().unwrap())).collect();
    let last = rounds[BLOCKS as usize - 1];
    assert!(last >= 1 && rounds[0] <= last + 1 && rounds.is_sorted_by(|a, b| a >= b), "{rounds:?}");
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn a_new_and_a_reflinked_copy_are_mounted_with_direct_io() {
    let mut fixture = Fixture::real().await;
    for _ in 0..2 {
        let device = fs::metadata(fixture.mount().await).unwrap().dev();
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        for flag in ["dio", "autoclear"] {
            let value = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/loop/{flag}")).unwrap();
            assert_eq!(value.trim(), "1", "{flag}");
        }
        fixture.stop().await;
    }
    fixture.finish().await;
}
