//! What a restored cluster does with the old cluster's objects.

use sandkeeper_store::{Checkpoint, Label, Progress};
use uuid::Uuid;

use crate::fixture::{Fixture, MIB, roots};

fn label(volume: Uuid) -> Label {
    Label {
        volume,
        namespace: "team".into(),
        name: "dev.home".into(),
        time: 7,
        used_bytes: 9,
        vm_written: false,
    }
}

async fn labelled(f: &mut Fixture, parent: Option<&Checkpoint>) -> Checkpoint {
    f.write(0..MIB);
    let upload = f.next_upload(parent).with_label(label(f.target.owner));
    f.run(upload).await.unwrap().unwrap()
}

pub async fn the_newest_complete_checkpoint_of_each_owner_is_found(mut f: Fixture) {
    let first = labelled(&mut f, None).await;
    let second = labelled(&mut f, Some(&first)).await;
    let third = labelled(&mut f, Some(&second)).await;
    let directory = third.reference.name.replace("manifest", "");
    f.delete(f.objects(&directory).await.keys().find(|name| name.contains(".pack")).unwrap()).await;
    let owner = std::mem::replace(&mut f.target.owner, Uuid::max());
    let unlabelled = f.checkpoint(None).await;

    let found = f.store.newest_checkpoints(f.target.cluster, |_, _| true).await.unwrap();
    let found: Vec<_> = found.into_iter().map(|found| (found.checkpoint.reference, found.label)).collect();
    assert_eq!(found, [(second.reference.clone(), Some(label(owner))), (unlabelled.reference, None)]);
    let newer = f.store.newest_checkpoints(f.target.cluster, |target, _| target.sequence == 3).await.unwrap();
    assert!(newer.is_empty(), "{newer:?}");

    // A label lives as long as its manifest.
    for day in [0, 8] {
        f.collect(day, roots(&[&second])).await.unwrap();
    }
    assert_eq!(f.only("/label").await, second.reference.name.replace("manifest", "label"));
}

pub async fn an_adopted_checkpoint_outlives_the_old_cluster(mut f: Fixture) {
    let first = f.change(0..2 * MIB, None).await;
    let second = f.change(4 * MIB..5 * MIB, Some(&first)).await;
    let old = f.objects("clusters/").await;
    f.target.cluster = Uuid::new_v4();
    let (progress, mut adopted) = (Progress::default(), second.clone());
    for checkpoint in [&first, &second, &second] {
        adopted.reference = f.store.adopt(&checkpoint.reference, f.target.cluster, &progress).await.unwrap();
    }
    assert_eq!(progress.done() / MIB, 3, "a shared pack is copied once");

    // The copies are kept even before the state refers to them.
    for day in [0, 8] {
        f.collect(day, roots(&[&second])).await.unwrap();
    }
    for name in old.keys() {
        f.delete(name).await;
    }
    f.assert_matches_image(&adopted).await;
    assert!(f.change(0..1, Some(&adopted)).await.uploaded_bytes < MIB);
}
