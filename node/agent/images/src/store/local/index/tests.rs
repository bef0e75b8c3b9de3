use std::fs::File;
use std::io::Cursor;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_image_format::manifest::digest;
use sandkeeper_volumes::Reserve;

use super::*;
use crate::store::local::{Receiver, Store, is_damage};

const FILES: [(&str, &str); 5] =
    [("etc/passwd", "root"), ("one", "first"), ("empty", ""), ("copy", "first"), ("two", "second")];

struct Index {
    list: Vec<u8>,
    pack: Vec<u8>,
}

fn layer() -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, content) in FILES {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, path, content.as_bytes()).unwrap();
    }
    archive.into_inner().unwrap()
}

fn index_of(layer: &[u8], diff_id: &str) -> io::Result<Index> {
    let dir = tempfile::tempdir().unwrap();
    let [source, list, pack] = ["layer", "list", "pack"].map(|name| dir.path().join(name));
    fs::write(&source, layer).unwrap();
    build_index(File::open(source).unwrap(), diff_id, &list, &pack, &|_| Ok(()))?;
    Ok(Index { list: fs::read(list).unwrap(), pack: fs::read(pack).unwrap() })
}

fn index() -> Index {
    index_of(&layer(), &digest(&layer())).unwrap()
}

fn open(list: &[u8], key: &str) -> io::Result<Entries> {
    Table::read_entries(Cursor::new(list.to_vec()), key.as_bytes())
}

/// Changes one byte, and sometimes cuts off the end.
fn damaged(bytes: &[u8], random: &mut StdRng) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    let position = random.random_range(0..bytes.len());
    bytes[position] ^= random.random_range(1..=u8::MAX);
    if random.random_bool(0.2) {
        bytes.truncate(position);
    }
    bytes
}

#[test]
fn a_pack_has_each_content_once_and_the_list_has_what_agents_read() {
    let Index { list, pack } = index();
    assert_eq!(zstd::decode_all(&pack[..]).unwrap(), b"firstsecond");
    let entries = open(&list, "key").unwrap();
    assert_eq!(entries.diff_id, digest(&layer()));
    assert_ne!(entries.table.contents[0].name, open(&list, "other").unwrap().table.contents[0].name);
    let mut archive = tar::Archive::new(entries.tar);
    let found = archive.entries().unwrap().map(|entry| {
        let entry = entry.unwrap();
        let number = String::from_utf8(entry.link_name_bytes().unwrap_or_default().into_owned()).unwrap();
        number + &io::read_to_string(entry).unwrap()
    });
    assert_eq!(found.collect::<Vec<_>>(), ["root", "0", "", "0", "1"]);
    assert!(index().list == list, "images with a common layer share its index");
}

#[test]
fn a_layer_must_match_its_diff_id() {
    let error = index_of(&layer(), &digest(b"other")).err().unwrap();
    assert!(error.to_string().contains("unpacks to"), "{error}");
}

#[test]
fn an_index_may_not_be_much_larger_than_its_layer() {
    let mut content = vec![0; 16 << 10];
    StdRng::seed_from_u64(1).fill(&mut content[..]);
    let mut archive = tar::Builder::new(Vec::new());
    for number in 0..200 {
        content[0] = number;
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, number.to_string(), &content[..]).unwrap();
    }
    let layer = archive.into_inner().unwrap();
    let error = index_of(&zstd::encode_all(&layer[..], 1).unwrap(), &digest(&layer)).err().unwrap();
    assert!(error.to_string().contains("more than 4 times"), "{error}");
}

#[test]
fn a_list_with_too_many_files_is_refused() {
    let table = [&[0][..], &u32::MAX.to_le_bytes()].concat();
    let list = [&MAGIC[..], &zstd::encode_all(&table[..], 1).unwrap()].concat();
    assert!(open(&list, "").err().unwrap().to_string().contains("more than 2000000"));
}

#[test]
fn damage_never_stores_wrong_contents() {
    let Index { list, pack } = index();
    let plain = zstd::decode_all(&list[MAGIC.len()..]).unwrap();
    let expected = open(&list, "").unwrap().table.contents;
    let dir = tempfile::tempdir().unwrap();
    let store = Store::new(dir.path(), IdMap::Identity, Reserve::default());
    let mut random = StdRng::seed_from_u64(1);
    let mut stored = 0;
    for round in 0..600 {
        let (list, pack) = match round % 3 {
            0 => (list.clone(), damaged(&pack, &mut random)),
            1 => (damaged(&list, &mut random), pack.clone()),
            _ => {
                let compressed = zstd::encode_all(&damaged(&plain[..200], &mut random)[..], 1).unwrap();
                ([&MAGIC[..], &compressed].concat(), pack.clone())
            }
        };
        let Ok(entries) = open(&list, "") else { continue };
        let contents = store.contents(&format!("n{round}")).unwrap();
        let mut receiver = Receiver::new(contents.clone(), entries.table.contents).unwrap();
        let result = pack.chunks(round % 7 + 1).try_for_each(|chunk| receiver.write(chunk));
        let result = result.and_then(|()| receiver.finish());
        assert!(result.as_ref().err().is_none_or(is_damage), "{result:?}");
        for file in fs::read_dir(&contents.directories()[0]).unwrap().map(Result::unwrap) {
            let number = expected.iter().position(|content| *content.name.to_string() == file.file_name());
            assert_eq!(fs::read_to_string(file.path()).unwrap(), ["first", "second"][number.unwrap()]);
            stored += 1;
        }
    }
    assert!(stored > 100, "{stored}");
}
