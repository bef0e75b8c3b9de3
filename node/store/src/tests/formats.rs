//! The stored formats. Never regenerate a golden file: a new version gets a new one.

use std::num::NonZeroU64;

use uuid::Uuid;

use crate::formats::label::Label;
use crate::formats::manifest::{Block, Geometry, MAX_IMAGE_BYTES, Manifest, Pack};
use crate::formats::names::{ListId, ObjectId, ObjectName};
use crate::formats::{envelope, garbage};

const MANIFEST_V1: &[u8] = include_bytes!("golden/manifest-v1");
const GARBAGE_V1: &[u8] = include_bytes!("golden/garbage-v1");
const LABEL_V1: &[u8] = include_bytes!("golden/label-v1");

const CLUSTER: Uuid = Uuid::from_u128(0xc1);

fn object(sequence: u64, pack: u64) -> ObjectId {
    ObjectId {
        owner: Uuid::from_u128(0xa1),
        sequence,
        attempt: 0xfeed_0000_0000,
        pack: NonZeroU64::new(pack),
    }
}

fn manifest() -> Manifest {
    Manifest {
        geometry: Geometry { size: 5 << 30, block_size: 256 << 10 },
        packs: vec![Pack { id: object(1, 7), length: 70_000 }, Pack { id: object(300, 8), length: 90 }],
        blocks: vec![
            Block { index: 0, pack: 1, offset: 0, length: 90, hash: [1; 32] },
            Block { index: 20_479, pack: 0, offset: 1000, length: 69_000, hash: [0xff; 32] },
        ],
    }
}

#[test]
fn manifest_matches_its_golden_file() {
    assert_eq!(Manifest::decode(MANIFEST_V1), Ok(manifest()));
    assert_eq!(manifest().encode().unwrap(), MANIFEST_V1);
}

#[test]
fn garbage_list_matches_its_golden_file() {
    let objects = vec![object(1, 0), object(300, 8)];
    assert_eq!(garbage::encode(&objects).unwrap(), GARBAGE_V1);
    assert_eq!(garbage::decode(GARBAGE_V1), Ok(objects));
}

#[test]
fn label_matches_its_golden_file() {
    let (volume, namespace, name) = (Uuid::from_u128(0xa1), "team".to_owned(), "dev.home".to_owned());
    let label = Label {
        volume,
        namespace,
        name,
        time: 1_700_000_000_000_000_000,
        used_bytes: 5 << 20,
        vm_written: true,
    };
    assert_eq!(label.encode().unwrap(), LABEL_V1);
    assert_eq!(Label::decode(LABEL_V1), Ok(label));
}

#[test]
fn names_are_stable_and_parsed_strictly() {
    let upload = "clusters/00000000-0000-0000-0000-0000000000c1/volumes/\
                  00000000-0000-0000-0000-0000000000a1/3-0000feed00000000";
    for (id, file) in [
        (object(3, 0), "manifest"),
        (object(3, 10), "000000000000000a.pack"),
        (object(3, 0).label(), "label"),
    ] {
        let name = format!("{upload}/{file}");
        assert_eq!(id.name(CLUSTER), name);
        assert_eq!(ObjectName::parse(&name), Some(id.in_cluster(CLUSTER)));
    }
    for file in ["notes", "a.pack", "000000000000000A.pack", "0000000000000000.pack", "x/manifest"] {
        assert_eq!(ObjectName::parse(&format!("{upload}/{file}")), None, "{file}");
    }
    let list = format!("clusters/{CLUSTER}/garbage/1700000000000-00000000000000ff");
    assert_eq!(ListId::parse(CLUSTER, &list).unwrap().date, 1_700_000_000_000);
    assert_eq!(ListId::parse(Uuid::nil(), &list), None);
}

#[test]
fn every_truncation_and_changed_byte_is_detected() {
    for position in 0..MANIFEST_V1.len() {
        assert!(Manifest::decode(&MANIFEST_V1[..position]).is_err());
        let mut changed = MANIFEST_V1.to_vec();
        changed[position] ^= 1;
        assert!(Manifest::decode(&changed).is_err());
    }
    assert!(garbage::decode(MANIFEST_V1).unwrap_err().to_string().contains("magic"));
}

#[test]
fn a_newer_version_asks_for_an_upgrade() {
    let mut newer = MANIFEST_V1.to_vec();
    newer[8] = 2;
    let error = Manifest::decode(&newer).unwrap_err().to_string();
    assert!(error.contains("version 2") && error.contains("upgrade"), "{error}");
}

#[test]
fn a_manifest_with_a_valid_checksum_is_still_checked() {
    let changes: [fn(&mut Manifest); 9] = [
        |manifest| manifest.geometry.block_size = 0,
        |manifest| manifest.geometry.block_size = 1 << 30,
        |manifest| manifest.geometry.size = u64::MAX,
        |manifest| manifest.packs[0].length = u32::MAX,
        |manifest| manifest.packs[0].id.pack = None,
        |manifest| manifest.blocks[0].pack = 2,
        |manifest| manifest.blocks[0].offset = u32::MAX,
        |manifest| manifest.blocks[1].index = 20_480,
        |manifest| manifest.blocks[1].index = 0,
    ];
    for change in changes {
        let mut manifest = manifest();
        change(&mut manifest);
        assert!(Manifest::decode(&manifest.encode().unwrap()).is_err(), "{manifest:?}");
    }
}

#[test]
fn the_largest_manifest_can_be_read() {
    let block_size = |size| Geometry::new(size).unwrap().block_size;
    assert_eq!([0, 64 << 30, (64 << 30) + 1].map(block_size), [256 << 10, 256 << 10, 512 << 10]);
    assert!(Geometry::new(MAX_IMAGE_BYTES + 1).is_err());

    let geometry = Geometry::new(MAX_IMAGE_BYTES).unwrap();
    let mut manifest = Manifest::blank(geometry);
    let empty = manifest.encode().unwrap().len();
    let id = ObjectId { attempt: u64::MAX, ..object(u64::MAX, u64::MAX) };
    manifest.packs.push(Pack { id, length: u32::MAX });
    let max = u32::MAX;
    manifest.blocks.push(Block { index: max, pack: max, offset: max, length: max, hash: [0; 32] });
    let per_block = manifest.encode().unwrap().len() - empty;
    assert!(empty + 8 + per_block * geometry.block_count() as usize <= envelope::MAX_BYTES);
}

#[test]
fn a_golden_name_marks_a_checkpoint_as_self_contained() {
    // Release 0.3.0 wrote this object.
    let name = "clusters/124d2c4a-6d1f-43c4-af68-d3554e18de9f/volumes/e717600a-ce58-4739-b15c-6af7df996dec/\
                1-5e1fc0470e2c869f/manifest";
    let id = ObjectName::parse(name).unwrap().id;
    let foreign = object(1, 7);
    assert!(!id.may_refer_to(foreign));
    assert!(id.may_refer_to(ObjectId { owner: id.owner, ..foreign }));
}
