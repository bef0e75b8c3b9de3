//! Fuzzes what an object store returns.

use test_fuzz::fuzz;
use uuid::Uuid;

use crate::download::unpack;
use crate::formats::garbage;
use crate::formats::manifest::{Block, Geometry, Manifest};
use crate::formats::names::{ListId, ObjectName};
use crate::progress::Progress;

#[test]
fn fuzz_manifests_and_garbage_lists() {
    let cluster = Uuid::from_u128(0xc1);
    let without_checksum = |object: &[u8]| object[..object.len() - 32].to_vec();
    let samples = [
        without_checksum(include_bytes!("golden/manifest-v1")),
        without_checksum(include_bytes!("golden/garbage-v1")),
        format!("clusters/{cluster}/volumes/{cluster}/3-0000feed00000000/000000000000000a.pack").into_bytes(),
        format!("clusters/{cluster}/garbage/1700000000000-00000000000000ff").into_bytes(),
    ];
    fuzz!("manifests, garbage lists and object names", samples, |bytes: &[u8]| {
        let object = [bytes, blake3::hash(bytes).as_bytes()].concat();
        let manifest = Manifest::decode(&object).inspect(|manifest| {
            assert!(manifest.data_bytes() <= manifest.geometry.size);
            assert_eq!(manifest.live_bytes().len(), manifest.packs.len());
            assert_eq!(Manifest::decode(&manifest.encode().unwrap()).as_ref(), Ok(manifest));
        });
        let name = String::from_utf8_lossy(bytes);
        manifest.is_ok()
            | garbage::decode(&object).is_ok()
            | ObjectName::parse(&name).is_some()
            | ListId::parse(cluster, &name).is_some()
    });
}

#[test]
fn fuzz_packs() {
    let data: Vec<u8> = (0..4_096_u32).map(|number| (number * number % 61) as u8).collect();
    let geometry = Geometry { size: 4_096, block_size: 4_096 };
    let hash = *blake3::hash(&data).as_bytes();
    fuzz!("packs", [zstd::bulk::compress(&data, 1).unwrap()], |bytes: &[u8]| {
        let block = Block { index: 0, pack: 0, offset: 0, length: bytes.len() as u32, hash };
        let unpacked = unpack("pack", bytes, &[block], geometry, None, &Progress::default()).is_ok();
        assert_eq!(unpacked, zstd::bulk::decompress(bytes, data.len()).is_ok_and(|found| found == data));
        unpacked
    });
}
