//! Uploads and downloads of intact data.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::pin::pin;

use sandkeeper_store::{Checkpoint, Progress, Target};
use uuid::Uuid;

use crate::fixture::{BLOCK, Fixture, MIB, roots, run_until};

/// Asserts that a checkpoint uploaded `bytes` of incompressible data, and little else.
#[track_caller]
fn assert_uploaded(checkpoint: &Checkpoint, bytes: u64) {
    let uploaded = checkpoint.uploaded_bytes;
    assert!((bytes..bytes + BLOCK / 4).contains(&uploaded), "uploaded {uploaded} bytes, expected {bytes}");
}

pub async fn a_sparse_image_round_trips(mut f: Fixture) {
    f.store.check().await.unwrap();
    assert!(f.objects("check-").await.is_empty());
    f.write(0..5 * MIB);
    f.file().write_all_at(&vec![0; MIB as usize], 6 * MIB).unwrap();
    f.write(32 * MIB..32 * MIB + 1000);

    let (mut upload, progress) = (f.next_upload(None), Progress::default());
    let checkpoint = f.store.upload(&mut upload, &progress).await.unwrap().unwrap();
    assert_eq!((checkpoint.size, checkpoint.data_bytes), (32 * MIB + 1000, 5 * MIB + 1000));
    assert_eq!((progress.done(), progress.total()), (6 * MIB + 1000, 6 * MIB + 1000));
    assert_eq!(checkpoint.uploaded_bytes, f.objects("clusters/").await.values().sum::<u64>());
    assert_uploaded(&checkpoint, 5 * MIB);

    assert!(f.store.contains(&checkpoint.reference).await.unwrap());
    assert_eq!(f.store.verify(&checkpoint.reference).await.unwrap().data_bytes, checkpoint.data_bytes);
    f.assert_matches_image(&checkpoint).await;
    assert!(fs::metadata(f.restored()).unwrap().blocks() * 512 < 6 * MIB, "the file is not sparse");
}

pub async fn only_changed_blocks_are_uploaded(mut f: Fixture) {
    let first = f.change(0..4 * MIB, None).await;
    let (first_content, before) = (f.content(), f.objects("").await);
    let upload = f.next_upload(Some(&first));
    assert_eq!(f.run(upload).await.unwrap(), None);
    assert_eq!(f.objects("").await, before);

    let second = f.change(BLOCK - 1..BLOCK + 1, Some(&first)).await;
    assert_uploaded(&second, 2 * BLOCK);
    f.assert_matches_image(&second).await;

    f.file().write_all_at(&vec![0; BLOCK as usize], MIB).unwrap();
    let third = f.checkpoint(Some(&second)).await;
    assert_uploaded(&third, 0);
    f.assert_matches_image(&third).await;
    assert_eq!(f.restore(&first).await.unwrap(), first_content);
}

pub async fn a_hint_limits_reading_but_not_holes(mut f: Fixture) {
    let first = f.change(0..4 * MIB, None).await;
    f.write(10..20);
    f.punch_hole(MIB..MIB + BLOCK);
    f.punch_hole(2 * MIB + 4096..2 * MIB + 8192);
    let mut upload = f.next_upload(Some(&first)).with_changed(vec![10..20, 7 * MIB..u64::MAX]);
    let progress = Progress::default();
    let second = f.store.upload(&mut upload, &progress).await.unwrap().unwrap();
    assert_eq!(progress.total(), 2 * BLOCK);
    f.assert_matches_image(&second).await;
}

pub async fn a_resized_image_round_trips(mut f: Fixture) {
    f.file().set_len(0).unwrap();
    let first = f.change(0..MIB + 100, None).await;
    f.file().set_len(2 * MIB).unwrap();
    let upload = f.next_upload(Some(&first)).with_changed(Vec::new());
    let second = f.run(upload).await.unwrap().unwrap();
    f.assert_matches_image(&second).await;

    f.file().set_len(3 * MIB).unwrap();
    let third = f.checkpoint(Some(&second)).await;
    assert_uploaded(&third, 0);
    f.assert_matches_image(&third).await;

    // The largest image has larger blocks, so it shares none with its parent.
    let start = fs::read(&f.image).unwrap();
    let largest = f.change((1 << 40) - 10..1 << 40, Some(&third)).await;
    assert_eq!((largest.size, largest.data_bytes), (1 << 40, 8 * MIB));
    f.store.download(&largest.reference, &f.restored(), None, &Progress::default()).await.unwrap();
    let mut restored = vec![0; start.len()];
    fs::File::open(f.restored()).unwrap().read_exact_at(&mut restored, 0).unwrap();
    assert!(restored == start);

    f.file().set_len((1 << 40) + 1).unwrap();
    let upload = f.next_upload(None);
    assert!(f.run(upload).await.unwrap_err().to_string().contains("limit is 1 TiB"));
}

pub async fn a_cancelled_upload_resumes(mut f: Fixture) {
    f.write(0..24 * MIB);
    let (mut upload, progress) = (f.next_upload(None), Progress::default());
    assert!(run_until(pin!(f.store.upload(&mut upload, &progress)), || progress.done() > 0).await.is_none());
    let (sent, first_attempt) = (progress.done(), f.objects(".pack").await);
    assert!(f.objects("manifest").await.is_empty());

    let checkpoint = f.store.upload(&mut upload, &progress).await.unwrap().unwrap();
    let directory = checkpoint.reference.name.strip_suffix("manifest").unwrap();
    assert!(first_attempt.keys().all(|name| !name.starts_with(directory)));
    let second_attempt: u64 = f.objects(directory).await.values().sum();
    assert!(second_attempt < 24 * MIB - sent + BLOCK, "{second_attempt} bytes after {sent}");

    for day in [0, 8] {
        f.collect(day, roots(&[&checkpoint])).await.unwrap();
    }
    f.assert_matches_image(&checkpoint).await;
}

pub async fn a_base_saves_fetching_but_is_not_trusted(mut f: Fixture) {
    let first = f.change(0..2 * MIB, None).await;
    let first_pack = f.only(".pack").await;
    f.restore(&first).await.unwrap();
    f.punch_hole(0..BLOCK);
    let second = f.change(MIB..MIB + 10, Some(&first)).await;
    let (base, progress) = (f.restored(), Progress::default());

    // The download succeeds without the first pack, so it fetches nothing from it.
    let bytes = f.get(&first_pack).await;
    f.delete(&first_pack).await;
    f.store.download(&second.reference, &base, Some(&base), &progress).await.unwrap();
    assert_eq!(blake3::hash(&fs::read(&base).unwrap()), f.content());
    assert_eq!((progress.done(), progress.total()), (second.data_bytes, second.data_bytes));
    f.put(&first_pack, &bytes).await;

    fs::write(&base, vec![7; MIB as usize]).unwrap();
    for wrong in [base.clone(), base.with_extension("absent")] {
        f.store.download(&second.reference, &base, Some(&wrong), &progress).await.unwrap();
        assert_eq!(blake3::hash(&fs::read(&base).unwrap()), f.content());
    }
}

pub async fn sparse_packs_are_compacted_within_a_budget(mut f: Fixture) {
    // Each of 6 packs keeps 7 of its 16 blocks. Four of them fit into the budget of 8 MiB.
    let first = f.change(0..24 * MIB, None).await;
    let first_packs = f.objects(".pack").await;
    for pack in 0..6 {
        f.punch_hole(pack * 4 * MIB..pack * 4 * MIB + 9 * BLOCK);
    }
    let second = f.checkpoint(Some(&first)).await;
    assert_uploaded(&second, 4 * 7 * BLOCK);
    let third = f.change(0..BLOCK, Some(&second)).await;
    assert_uploaded(&third, 2 * 7 * BLOCK + BLOCK);

    for day in [0, 8] {
        f.collect(day, roots(&[&third])).await.unwrap();
    }
    assert!(f.objects(".pack").await.keys().all(|name| !first_packs.contains_key(name)));
    f.assert_matches_image(&third).await;
}

pub async fn another_cluster_shares_no_packs(mut f: Fixture) {
    let original = f.change(0..MIB, None).await;
    let same_cluster = Target { sequence: 2, ..f.target };
    assert_uploaded(&f.store.republish(same_cluster, Some(&original.reference), 0).await.unwrap(), 0);
    let first_cluster = f.objects("clusters/").await;

    f.target.cluster = Uuid::new_v4();
    let republished = f.store.republish(f.target, Some(&original.reference), 0).await.unwrap();
    let upload = f.next_upload(Some(&original)).with_changed(Vec::new());
    let uploaded = f.run(upload).await.unwrap().unwrap();
    for name in first_cluster.keys() {
        f.delete(name).await;
    }
    for checkpoint in [republished, uploaded] {
        assert_uploaded(&checkpoint, MIB);
        f.assert_matches_image(&checkpoint).await;
    }
}

pub async fn a_blank_checkpoint_has_no_blocks(mut f: Fixture) {
    let blank = f.store.republish(f.target, None, 8 * MIB).await.unwrap();
    assert!(blank.is_blank() && f.store.describe(&blank.reference).await.unwrap().is_blank());
    f.assert_matches_image(&blank).await;
    assert!(!f.change(0..1, Some(&blank)).await.is_blank());
}

pub async fn more_transfers_than_buffers_finish(mut f: Fixture) {
    f.write(0..BLOCK);
    let uploads: Vec<_> = (0..20).map(|_| f.next_upload(None)).collect();
    let round_trip = |upload| async {
        let checkpoint = f.run(upload).await.unwrap().unwrap();
        assert_eq!(f.store.verify(&checkpoint.reference).await.unwrap().data_bytes, BLOCK);
    };
    futures::future::join_all(uploads.into_iter().map(round_trip)).await;
}

pub async fn a_marker_is_for_one_cluster_and_url(f: Fixture) {
    let cluster = f.target.cluster;
    for _ in 0..2 {
        f.store.mark(cluster, "abc").await.unwrap();
    }
    for day in [0, 8] {
        f.collect(day, roots(&[])).await.unwrap();
    }
    // The name is a stored format. It ends with the start of the published BLAKE3 hash of "abc".
    assert_eq!(f.only("clusters/").await, format!("clusters/{cluster}/markers/6437b3ac38465133"));
    f.store.require_marker(cluster, "abc").await.unwrap();
    for (cluster, url) in [(cluster, "moved"), (f.target.owner, "abc")] {
        let error = f.store.require_marker(cluster, url).await.unwrap_err();
        assert!(!error.is_damage() && error.to_string().contains("lacks this cluster's marker"), "{error}");
    }
}
