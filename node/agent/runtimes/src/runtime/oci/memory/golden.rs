//! Opens a container that release 0.3.0 saved while a command was attached. Never regenerate the files.

use std::fs;
use std::path::Path;

use sandkeeper_vm::memory::Key;

use super::*;
use crate::runtime::saved_container;

#[test]
fn the_recorded_key_opens_the_image_and_its_manifest() {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/0.3.0");
    let dir = SandboxDir::new(released.join("sandbox"));
    assert!(is_saveable(&dir));
    let saved = saved_container::read(&dir).unwrap().unwrap();
    assert_eq!(saved.machine, "machine=criu,x86_64-f884552d,cgroup1");

    let files = tempfile::tempdir().unwrap();
    let key = Key::from_slice(&saved.key).unwrap();
    let pages = image::open(&released.join(MEMORY_IMAGE), &key, files.path(), |_| Ok(())).unwrap();
    pages.stage(files.path(), |_| Ok(())).unwrap();
    assert!(files.path().join("inventory.img").exists());
    let manifest = Manifest::parse(&fs::read(files.path().join(MANIFEST)).unwrap()).unwrap();
    assert_eq!(manifest.version, 1);
    assert_eq!(manifest.output, "pipe:[88243]");
    assert_eq!(manifest.connections, [89_293]);
    assert!(IDENTITY.iter().all(|name| manifest.identity.contains_key(*name)));
    assert_eq!(manifest.identity["hostname"], "saved\n");

    // CRIU's files refer to the mounts by these names.
    let sources = BTreeMap::from([("/.sandkeeper".into(), Path::new("/machine").join(SUPERVISOR))]);
    let options = mounts::restore_options(&manifest.mounts, &sources, Path::new("/empty"));
    assert_eq!(options.len(), 11);
    assert_eq!(
        options[..3],
        [
            "--external=mnt[mount-0]:/machine/supervisor",
            "--external=mnt[mount-1]:/empty",
            "--external=mnt[mount-2]:/dev/null",
        ]
    );
}

#[test]
fn a_manifest_of_a_later_version_is_refused() {
    let later = Manifest { version: MANIFEST_VERSION + 1, ..Manifest::default() };
    let error = Manifest::parse(&serde_json::to_vec(&later).unwrap()).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::Unsupported);
}
