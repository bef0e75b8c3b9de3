use std::io::{Cursor, Seek as _, SeekFrom};

use aws_lc_rs::rand::{SecureRandom, SystemRandom};

use super::*;

fn image_of(stream: &[u8]) -> (Vec<u8>, Key) {
    let mut image = Vec::new();
    let key = write(stream, &mut image).unwrap();
    (image, key)
}

fn stream_of(image: &[u8], key: &Key) -> Result<Vec<u8>, ReadError> {
    let mut stream = Vec::new();
    read(image, key, |chunk| stream.extend_from_slice(chunk)).map(|()| stream)
}

#[track_caller]
fn assert_damaged(image: &[u8], key: &Key) {
    assert!(matches!(stream_of(image, key), Err(ReadError::Damaged(_))));
}

#[test]
fn streams_round_trip_with_a_new_key_each() {
    let mut random = vec![0; 2 * CHUNK_BYTES + 1];
    SystemRandom::new().fill(&mut random).unwrap();
    for length in [0, 1, CHUNK_BYTES, random.len()] {
        let (image, key) = image_of(&random[..length]);
        assert!(stream_of(&image, &key).unwrap() == random[..length], "{length}");
    }
    let ((image, key), (_, other)) = (image_of(b"secret"), image_of(b"secret"));
    assert!(!image.windows(6).any(|window| window == b"secret"));
    assert_damaged(&image, &other);
    assert_eq!(format!("{key:?}"), "Key(..)");
}

#[test]
fn a_reserved_chunk_is_written_later_and_seeks_find_every_part() {
    let mut data = vec![0; 3 * CHUNK_BYTES + 4096];
    SystemRandom::new().fill(&mut data).unwrap();
    let mut image = Cursor::new(Vec::new());
    let mut writer = Writer::new(&mut image).unwrap();
    let mut stream = Vec::new();
    let mut parts = Vec::new();
    for (mark, length) in [(1, 100), (2, data.len()), (3, CHUNK_BYTES), (4, 0), (5, 2 * CHUNK_BYTES)] {
        let reserved = writer.reserve().unwrap();
        assert_eq!(writer.copy(&data[..length], |_| ()).unwrap(), length as u64);
        writer.fill(reserved, &[mark; RESERVED_BYTES]).unwrap();
        stream.extend([mark; RESERVED_BYTES]);
        parts.push((mark, stream.len() as u64, length));
        stream.extend(&data[..length]);
    }
    let key = writer.finish().unwrap();
    assert!(stream_of(image.get_ref(), &key).unwrap() == stream);

    image.rewind().unwrap();
    let mut reader = Reader::new(image, &key).unwrap();
    for (mark, start, length) in &parts {
        let mut header = [0; RESERVED_BYTES];
        reader.read_exact(&mut header).unwrap();
        assert_eq!(header, [*mark; RESERVED_BYTES]);
        assert_eq!(reader.seek(SeekFrom::Current(*length as i64)).unwrap(), start + *length as u64);
    }
    assert_eq!(reader.read(&mut [0]).unwrap(), 0);
    for (_, start, length) in parts.into_iter().rev() {
        let mut part = vec![0; length];
        reader.seek(SeekFrom::Start(start)).unwrap();
        reader.read_exact(&mut part).unwrap();
        assert!(part == data[..length]);
    }
    let beyond = reader.seek(SeekFrom::Start(stream.len() as u64 + 1)).unwrap_err();
    assert!(matches!(ReadError::from_reader(beyond), ReadError::Damaged(_)));
}

#[test]
fn an_image_of_version_1_stays_readable() {
    assert_eq!(stream_of(include_bytes!("version-1.bin"), &Key([7; 32])).unwrap(), b"some memory");
}

#[test]
fn every_changed_byte_and_every_truncation_is_detected() {
    let (image, key) = image_of(b"some memory");
    for index in 0..image.len() {
        assert_damaged(&image[..index], &key);
        let mut changed = image.clone();
        changed[index] ^= 1;
        assert_damaged(&changed, &key);
    }
    assert_damaged(&[&image[..], &[0]].concat(), &key);
}

#[test]
fn chunks_cannot_be_reordered_or_left_out() {
    let (image, key) = image_of(&[vec![1; CHUNK_BYTES], vec![2; CHUNK_BYTES]].concat());
    let length = |bytes: &[u8]| 4 + u32::from_be_bytes(*bytes.first_chunk().unwrap()) as usize;
    let chunks = &image[HEADER.len()..];
    let (first, rest) = chunks.split_at(length(chunks));
    let (second, end) = rest.split_at(length(rest));
    assert!(stream_of(&[&HEADER, first, second, end].concat(), &key).is_ok());
    assert_damaged(&[&HEADER, second, first, end].concat(), &key);
    assert_damaged(&[&HEADER, first, end].concat(), &key);
}

#[test]
fn fuzz_memory_images() {
    let (image, key) = image_of(b"some memory");
    test_fuzz::fuzz!("memory images", vec![image], |bytes: &[u8]| {
        stream_of(bytes, &key).inspect(|stream| assert_eq!(stream, b"some memory")).is_ok()
    });
}
