//! Garbage collection. A checkpoint in these tests writes one pack and its manifest.

use std::pin::pin;

use sandkeeper_store::{Error, Roots};
use uuid::Uuid;

use crate::fixture::{BLOCK, Fixture, MIB, RETENTION, on_day, roots, run_until};

pub async fn garbage_is_deleted_after_the_retention(mut f: Fixture) {
    let first = f.change(0..MIB, None).await;
    let second = f.change(0..BLOCK, Some(&first)).await;
    let third = f.change(0..BLOCK, Some(&second)).await;
    let total: u64 = f.objects("/volumes/").await.values().sum();

    // The third checkpoint shares the pack of the first.
    let run = f.collect(0, roots(&[&third, &third])).await.unwrap();
    assert_eq!((run.listed, run.marked, run.deleted, run.stored_bytes), (6, 3, 0, total));
    let run = f.collect(6, roots(&[&third])).await.unwrap();
    assert_eq!((run.marked, run.deleted), (0, 0));
    f.store.verify(&second.reference).await.unwrap();

    let failing = || async { Err::<Roots, _>("not the leader") };
    let failed = f.store.collect(f.target.cluster, on_day(8), RETENTION, failing).await;
    assert!(matches!(failed, Err(Error::Roots(_))));

    let run = f.collect(8, roots(&[&third])).await.unwrap();
    let remaining: u64 = f.objects("clusters/").await.values().sum();
    assert_eq!((run.deleted, run.deleted_bytes, run.stored_bytes), (3, total - remaining, remaining));
    f.assert_matches_image(&third).await;
}

pub async fn open_uploads_are_kept(mut f: Fixture) {
    let closed = f.change(0..10, None).await;
    let open = [f.change(0..10, None).await, f.change(0..10, None).await];
    let roots = Roots { open_uploads: [(f.target.owner, 2)].into(), ..Roots::default() };
    f.collect(0, roots.clone()).await.unwrap();
    assert_eq!(f.collect(8, roots).await.unwrap().deleted, 2);
    assert!(!f.store.contains(&closed.reference).await.unwrap());
    for checkpoint in open {
        f.store.verify(&checkpoint.reference).await.unwrap();
    }
}

pub async fn a_new_reference_restarts_the_retention(mut f: Fixture) {
    let dropped = f.change(0..10, None).await;
    let revived = f.change(0..10, None).await;
    let reopened = f.change(0..10, None).await;
    assert_eq!(f.collect(0, roots(&[])).await.unwrap().marked, 6);
    let again = Roots { open_uploads: [(f.target.owner, 3)].into(), ..roots(&[&revived]) };
    f.collect(3, again).await.unwrap();

    let run = f.collect(8, roots(&[])).await.unwrap();
    assert_eq!((run.marked, run.deleted), (4, 2));
    assert!(!f.store.contains(&dropped.reference).await.unwrap());
    f.store.verify(&reopened.reference).await.unwrap();

    // An expired mark does not delete an object that is referenced by then.
    assert_eq!(f.collect(16, roots(&[&revived])).await.unwrap().deleted, 2);
    f.store.verify(&revived.reference).await.unwrap();
}

pub async fn foreign_objects_are_never_deleted(mut f: Fixture) {
    let foreign = f.change(0..10, None).await;
    f.collect(0, roots(&[])).await.unwrap();
    f.delete(&foreign.reference.name).await;
    f.target.cluster = Uuid::new_v4();
    let Fixture { target, .. } = f;
    let own = format!("clusters/{}", target.cluster);
    let upload = format!("{own}/volumes/{}/1-00000000000000ff", target.owner);
    for name in [format!("{own}/backup"), format!("{own}/garbage/notes"), format!("{upload}/manifest.bak")] {
        f.put(&name, b"keep").await;
    }
    let before = f.objects("").await;

    f.change(0..10, None).await;
    assert_eq!(f.collect(0, roots(&[&foreign])).await.unwrap().listed, 2);
    assert_eq!(f.collect(8, roots(&[&foreign])).await.unwrap().deleted, 2);
    assert_eq!(f.objects("").await, before);
}

pub async fn uploads_during_a_run_are_kept(mut f: Fixture) {
    let (store, cluster, f) = (f.store.clone(), f.target.cluster, &mut f);
    let stale_roots = move || async move {
        f.change(0..10, None).await;
        Ok::<_, !>(Roots::default())
    };
    let run = store.collect(cluster, on_day(0), RETENTION, stale_roots).await.unwrap();
    assert_eq!((run.listed, run.marked), (0, 0));
}

pub async fn overlapping_and_cancelled_runs_are_safe(mut f: Fixture) {
    let mut head = f.change(0..MIB, None).await;
    // Each round has garbage of every age, and cancels a run at a later await point than the round before.
    let mut day = 0;
    for round in 0.. {
        day += 4;
        head = f.change(0..10, Some(&head)).await;
        let mut polls = 0;
        let stop = || {
            polls += 1;
            polls > 2 * round
        };
        let finished = run_until(pin!(f.collect(day, roots(&[&head]))), stop).await.is_some();
        let (a, b) = tokio::join!(f.collect(day, roots(&[&head])), f.collect(day, roots(&[&head])));
        a.and(b).unwrap();
        f.store.verify(&head.reference).await.unwrap();
        if finished {
            break;
        }
    }
    for day in [day + 8, day + 16] {
        f.collect(day, roots(&[&head])).await.unwrap();
    }
    assert_eq!(f.objects("clusters/").await.len(), 3);
    f.assert_matches_image(&head).await;
}
