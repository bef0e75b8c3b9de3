//! Blobs.

use sandkeeper_store::{BLOB_PART_BYTES, BlobRef};
use uuid::Uuid;

use crate::fixture::Fixture;

pub async fn a_blob_is_verified_and_copied_part_by_part(fixture: Fixture) {
    let (store, blob) = (&fixture.store, BlobRef { cluster: Uuid::nil(), id: Uuid::max() });
    let content = [&vec![7; BLOB_PART_BYTES][..], b"end"].concat();
    let (size, mut rest) = (content.len() as u64, &content[..]);
    for number in BlobRef::parts(size) {
        assert!(store.require_blob(blob, size).await.unwrap_err().is_damage());
        let mut part = store.new_blob_part().await.unwrap();
        rest = part.fill(rest);
        store.write_blob_part(blob, number, part).await.unwrap();
    }
    let copy = BlobRef { cluster: Uuid::max(), ..blob };
    store.adopt_blob(blob, size, copy.cluster).await.unwrap();
    store.require_blob(copy, size).await.unwrap();
    assert_eq!(store.read_blob_part(copy, size, 1).await.unwrap().as_ref(), b"end");
    for wrong in [size - 1, size + 1] {
        assert!(store.read_blob_part(copy, wrong, 1).await.err().unwrap().is_damage());
    }
}

#[tokio::test]
async fn a_part_has_its_stored_form() {
    let Fixture { store, directory: _directory, .. } = Fixture::directory().await;
    let mut part = store.new_blob_part().await.unwrap();
    assert_eq!(part.fill(&vec![7; (2 << 20) + 1]), [7]);
    let expected = [part.as_ref(), blake3::hash(part.as_ref()).as_bytes()].concat();
    store.write_blob_part(BlobRef { cluster: Uuid::nil(), id: Uuid::max() }, 9, part).await.unwrap();
    let name =
        format!("clusters/{}/volumes/{}/0-0000000000000000/000000000000000a.pack", Uuid::nil(), Uuid::max());
    assert!(std::fs::read(store.url().as_directory().unwrap().join(name)).unwrap() == expected);
}
