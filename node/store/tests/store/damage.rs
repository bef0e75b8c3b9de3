//! Missing and damaged objects.

use std::fs;

use sandkeeper_store::Error;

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

pub async fn a_lost_manifest_stops_collection(mut f: Fixture) {
    f.change(0..10, None).await;
    let live = f.change(0..10, None).await;
    assert_eq!(f.collect(0, roots(&[&live])).await.unwrap().marked, 2);
    f.delete(&live.reference.name).await;
    let before = f.objects("").await;
    let error = f.collect(8, roots(&[&live])).await.unwrap_err();
    assert!(error.to_string().contains(&live.reference.name), "{error}");
    assert_eq!(f.objects("").await, before);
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
