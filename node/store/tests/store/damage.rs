//! Missing and damaged objects.

use std::fs;

use sandkeeper_store::{Error, Progress, Verifier};

use crate::fixture::{Fixture, MIB, roots};

pub async fn damaged_objects_are_named_and_leave_no_file(mut f: Fixture) {
    let first = f.change(0..2 * MIB, None).await;
    let pack = f.only(".pack").await;
    // The second checkpoint reads only the end of the pack.
    f.punch_hole(0..MIB / 2);
    let second = f.checkpoint(Some(&first)).await;
    fs::write(f.restored(), "previous").unwrap();
    let files = || fs::read_dir(f.directory.path()).unwrap().count();
    let files_before = files();

    for name in [&pack, &second.reference.name] {
        let intact = f.get(name).await;
        let mut flipped = intact.clone();
        flipped[intact.len() - 100] ^= 1;
        for damaged in [&flipped[..], &intact[..intact.len() - 1], &intact[..10], &[]] {
            f.put(name, damaged).await;
            for error in
                [f.restore(&second).await.unwrap_err(), f.store.verify(&second.reference).await.unwrap_err()]
            {
                assert!(matches!(&error, Error::Damaged { object, .. } if object == name), "{error}");
            }
        }
        f.delete(name).await;
        let error = f.restore(&second).await.unwrap_err();
        assert!(matches!(error, Error::Missing { .. }) && error.to_string().contains(name), "{error}");
        f.put(name, &intact).await;
    }
    assert_eq!(fs::read(f.restored()).unwrap(), b"previous");
    assert_eq!(files(), files_before);

    // A valid manifest of another checkpoint does not pass either.
    f.put(&second.reference.name, &f.get(&first.reference.name).await).await;
    assert!(f.restore(&second).await.unwrap_err().is_damage());

    let mut invalid = first;
    invalid.reference.name.insert_str(0, "../");
    assert!(matches!(f.restore(&invalid).await, Err(Error::Invalid(_))));
}

pub async fn a_lost_parent_leads_to_a_full_upload(mut f: Fixture) {
    let first = f.change(0..MIB, None).await;
    f.delete(&f.only(".pack").await).await;
    f.put(&first.reference.name, b"damaged").await;
    let upload = f.next_upload(Some(&first)).with_changed(Vec::new());
    let second = f.run(upload).await.unwrap().unwrap();
    f.assert_matches_image(&second).await;

    f.delete(&second.reference.name).await;
    assert!(!f.store.contains(&second.reference).await.unwrap());
    let third = f.checkpoint(Some(&second)).await;
    f.assert_matches_image(&third).await;
}

pub async fn a_lost_manifest_keeps_only_the_objects_of_its_volume(mut f: Fixture) {
    let unrelated = f.change(0..10, None).await;
    f.target.owner = uuid::Uuid::new_v4();
    let parent = f.change(0..MIB, None).await;
    let live = f.change(0..10, Some(&parent)).await;
    let manifest = f.get(&live.reference.name).await;
    f.delete(&live.reference.name).await;
    for (day, deleted) in [(0, 0), (8, 2), (16, 0), (24, 0)] {
        let run = f.collect(day, roots(&[&live])).await.unwrap();
        assert_eq!((run.lost_manifests, run.deleted), (1, deleted), "day {day}");
    }
    assert!(!f.store.contains(&unrelated.reference).await.unwrap());

    f.put(&live.reference.name, &manifest).await;
    f.collect(32, roots(&[&live])).await.unwrap();
    assert_eq!(f.collect(40, roots(&[&live])).await.unwrap().deleted, 1);
    f.assert_matches_image(&live).await;
}

pub async fn the_lost_manifest_of_a_fork_keeps_all_older_uploads(mut f: Fixture) {
    const MINUTE: i64 = 60_000_000_000;
    let volume = f.target.owner;
    let dated = |time| sandkeeper_store::Label {
        volume,
        namespace: "default".into(),
        name: "data".into(),
        time,
        used_bytes: 0,
        vm_written: false,
    };
    let unlabelled = f.change(0..MIB, None).await;
    f.write(MIB..2 * MIB);
    // The source's agent has a clock that is ahead.
    let upload = f.next_upload(Some(&unlabelled)).with_label(dated(30 * MINUTE));
    let source = f.run(upload).await.unwrap().unwrap();
    let upload = f.next_upload(None).with_label(dated(90 * MINUTE));
    let later = f.run(upload).await.unwrap().unwrap();
    let blob = sandkeeper_store::BlobRef { cluster: f.target.cluster, id: uuid::Uuid::new_v4() };
    f.store.write_blob_part(blob, 0, f.store.new_blob_part().await.unwrap()).await.unwrap();
    f.target.owner = uuid::Uuid::new_v4();
    let fork = f.change(0..10, Some(&source)).await;

    let (name, mut roots) = (&fork.reference.name, roots(&[&fork]));
    roots.times.insert(name.clone(), 0);
    let manifest = f.get(name).await;
    f.put(name, b"damaged").await;
    f.collect(0, roots.clone()).await.unwrap();
    assert_eq!(f.collect(8, roots).await.unwrap().deleted, 4);
    assert!(!f.store.contains(&later.reference).await.unwrap());
    f.put(name, &manifest).await;
    f.assert_matches_image(&fork).await;
}

pub async fn a_damaged_garbage_list_restarts_the_retention(mut f: Fixture) {
    f.change(0..10, None).await;
    f.collect(0, roots(&[])).await.unwrap();
    f.put(&f.only("/garbage/").await, b"damaged").await;
    let run = f.collect(8, roots(&[])).await.unwrap();
    assert_eq!((run.marked, run.deleted), (2, 0));
    assert_eq!(f.collect(16, roots(&[])).await.unwrap().deleted, 2);
    assert!(f.objects("clusters/").await.is_empty());
}

pub async fn an_incomplete_copy_is_detected(mut f: Fixture) {
    let first = f.change(0..2 * MIB, None).await;
    let shared = f.only(".pack").await;
    let second = f.change(0..10, Some(&first)).await;
    f.target.cluster = uuid::Uuid::new_v4();
    let restored = f.checkpoint(Some(&second)).await;
    let check = || f.store.require_complete(vec![second.reference.clone(), restored.reference.clone()]);

    for name in [&shared, &second.reference.name, &restored.reference.name] {
        let intact = f.get(name).await;
        f.put(name, &intact[1..]).await;
        assert!(matches!(check().await, Err(Error::Damaged { object, .. }) if object == *name));
        f.delete(name).await;
        assert!(matches!(check().await, Err(Error::Missing { object }) if object == *name));
        f.put(name, &intact).await;
        check().await.unwrap();
    }
}

async fn corrupt(f: &Fixture, name: &str) {
    let mut bytes = f.get(name).await;
    bytes[100] ^= 1;
    f.put(name, &bytes).await;
}

pub async fn an_upload_shares_no_missing_or_corrupt_pack(mut f: Fixture) {
    // Five packs are enough for their directory to be listed.
    let mut parent = f.change(0..20 * MIB, None).await;
    let packs: Vec<_> = f.objects(".pack").await.into_keys().collect();
    f.delete(&packs[0]).await;
    f.put(&packs[1], b"truncated").await;
    corrupt(&f, &packs[2]).await;
    for (reads, packs_sent) in [(false, 2), (true, 1)] {
        let upload = f.next_upload(Some(&parent)).with_changed(Vec::new());
        let mut upload = if reads { upload.reading_parent() } else { upload };
        parent = f.store.upload(&mut upload, &Progress::default()).await.unwrap().unwrap();
        assert!(upload.parent_damage().is_some());
        assert_eq!(parent.uploaded_bytes / (4 * MIB), packs_sent);
    }
    f.assert_matches_image(&parent).await;
    let unchanged = f.next_upload(Some(&parent)).reading_parent();
    assert_eq!(f.run(unchanged).await.unwrap(), None);
}

pub async fn a_verifier_reads_the_chosen_packs_once(mut f: Fixture) {
    let first = f.change(0..2 * MIB, None).await;
    let pack = f.only(".pack").await;
    let second = f.change(4 * MIB..5 * MIB, Some(&first)).await;
    let progress = Progress::default();
    let mut verifier = Verifier::new(&f.store).reading(|_| true, &progress);
    for checkpoint in [&first, &second] {
        verifier.check(&checkpoint.reference).await.unwrap();
    }
    assert_eq!(progress.done(), f.objects(".pack").await.values().sum::<u64>());

    corrupt(&f, &pack).await;
    Verifier::new(&f.store).check(&second.reference).await.unwrap();
    let error =
        Verifier::new(&f.store).reading(|_| true, &progress).check(&second.reference).await.unwrap_err();
    assert!(matches!(error, Error::Damaged { object, .. } if object == pack));
}

pub async fn a_replacement_must_have_the_same_data(mut f: Fixture) {
    let old = f.change(0..MIB, None).await;
    let (same, other) = (f.checkpoint(None).await, f.change(0..1, None).await);
    f.store.require_replacement(&old.reference, &same.reference).await.unwrap();
    assert!(matches!(
        f.store.require_replacement(&old.reference, &other.reference).await,
        Err(Error::Invalid(_))
    ));
    for pack in f.objects(".pack").await.keys() {
        corrupt(&f, pack).await;
    }
    assert!(f.store.require_replacement(&old.reference, &same.reference).await.unwrap_err().is_damage());
    for pack in f.objects(".pack").await.keys() {
        f.delete(pack).await;
    }
    assert!(f.store.require_replacement(&old.reference, &same.reference).await.unwrap_err().is_damage());
}
