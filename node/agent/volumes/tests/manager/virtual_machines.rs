//! The disks and the machine volumes of virtual machines.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use sandkeeper_proto::v1::{CopyAction, CopyOrder, VolumeKind};
use sandkeeper_volumes::MountError;
use test_wait::eventually;

use crate::fixture::{Fixture, SIZE, VOLUME, noise};

/// Overwrites the start of an image, which has the superblock.
fn overwrite(image: &Path, bytes: &[u8]) {
    let file = File::options().write(true).open(image).expect("the image opens");
    file.write_all_at(bytes, 0).expect("the image is written");
}

async fn assert_mount_is_refused(fixture: &mut Fixture) {
    fixture.send();
    let attachment = fixture.volume().attachment;
    let error = fixture.volumes.mount(VOLUME, attachment).await.expect_err("the mount is refused");
    assert!(matches!(&error, MountError::Volume(text) if text.contains("only virtual machines")), "{error}");
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn a_disk_is_checkpointed_moved_and_extended_without_a_valid_file_system() {
    let mut fixture = Fixture::real().await;
    fixture.mount().await;
    fixture.volumes.release(VOLUME, 1);
    fixture.volume().attachment = 2;
    let image = fixture.attach_raw().await;
    assert!(fixture.leftovers().without_image_pool().is_empty());

    // The guest writes only when it is told to sync.
    let garbage = noise(1 << 20);
    let cached = garbage.clone();
    fixture.volumes.on_checkpoint(move |volume_id, attachment| {
        assert_eq!((volume_id, attachment), (VOLUME, 2));
        overwrite(&image, &cached);
        async {}
    });
    assert!(fixture.checkpoint().await.unwrap().vm_written);
    assert_eq!(fixture.checkpoint().await, None);

    // The copy keeps its mark across a restart, whatever the plan says.
    fixture.switch_to("a").await;
    let copy = fixture.inventory().copies.remove(0);
    assert!(copy.vm_written && copy.mounted, "{copy:?}");
    let head = fixture.volume().head.take();
    fixture.volume().vm_written = false;
    assert_mount_is_refused(&mut fixture).await;
    fixture.volume().head = head;
    fixture.stop().await;

    // On another agent, the mark of the checkpoint suffices.
    fixture.switch_to("b").await;
    assert_mount_is_refused(&mut fixture).await;
    fixture.volume().size_bytes = 2 * SIZE;
    let moved = fs::read(fixture.attach_raw().await).unwrap();
    assert_eq!(moved.len() as u64, 2 * SIZE);
    assert!(moved.starts_with(&garbage));
    fixture.stop().await;
    fixture.finish().await;
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn a_machine_volume_uploads_no_deleted_file_and_can_be_emptied() {
    let mut fixture = Fixture::real().await;
    fixture.volume().kind = VolumeKind::Machine.into();
    fs::write(fixture.mount().await.join("memory"), noise(8 << 20)).unwrap();
    assert!(fixture.stop().await.uploaded_bytes >= 8 << 20);

    let memory = fixture.mount().await.join("memory");
    fs::write(&memory, noise(8 << 20)).unwrap();
    File::open(&memory).unwrap().sync_all().unwrap();
    fs::remove_file(memory).unwrap();
    let uploaded = fixture.stop().await.uploaded_bytes;
    assert!(uploaded < 2 << 20, "{uploaded}");

    fs::write(fixture.mount().await.join("scratch"), "old").unwrap();
    let old = fixture.inventory().copies.remove(0);
    let volume = fixture.volume();
    (volume.pin, volume.attachment, volume.head, volume.copy_expected) = (9, 9, None, false);
    fixture.plan.orders = vec![CopyOrder {
        copy_id: old.copy_id,
        pin: old.pin,
        action: CopyAction::Remove.into(),
        ..CopyOrder::default()
    }];
    assert_eq!(fs::read_dir(fixture.mount().await).unwrap().count(), 0);
    fixture.volumes.release(VOLUME, old.pin);
    let pins = || fixture.inventory().copies.iter().map(|copy| copy.pin).collect::<Vec<_>>();
    eventually("the removal of the old copy", async || pins() == [9]).await;
    let head = fixture.stop().await;

    // A head that the store has lost fails the mount, and does not keep the volume pinned.
    fs::remove_file(fixture.path("store").join(&head.name)).unwrap();
    fixture.switch_to("b").await;
    fixture.send();
    assert!(matches!(fixture.volumes.mount(VOLUME, 10).await, Err(MountError::Volume(_))));
    assert_eq!(fixture.stop().await, head);
    fixture.finish().await;
}
