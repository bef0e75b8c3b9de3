//! The bytes of cluster version 5, which must be read forever. Never regenerate them.

use bytes::Bytes;

use super::*;
use crate::tests::golden::{hex, unhex};

/// One entry with every event and tagged field of the version, and then the chunks of the resulting state.
const VERSION_5: &str = include_str!("../golden/version-5.hex");

/// The file is replayed rather than decided again, so that reasons can be reworded and decisions improved.
#[test]
fn version_5_is_read_and_written_as_ever() {
    let lines: Vec<_> = VERSION_5.lines().collect();
    let entry = Entry::decode(&Bytes::from(unhex(lines[0]))).unwrap();
    assert_eq!(hex(Entry::new(0, TERM, START, entry.events.to_vec()).encoded()), lines[0]);
    let mut state = State::new();
    state.apply(&entry, TERM);
    assert_eq!(state.snapshot_chunks().map(|chunk| hex(&chunk)).collect::<Vec<_>>(), lines[1..]);
    let chunks = lines[1..].iter().map(|line| Ok::<_, std::io::Error>(unhex(line)));
    assert!(State::from_snapshot_chunks(chunks).unwrap() == state);
    let kinds = entry.events.iter().map(|event| format!("{:?}", event.kind)).collect::<Vec<_>>();
    // Fields of later versions are absent.
    let later = ["isolation", "secrets", "options", "origin", "job", "vm_written"];
    let text =
        later.iter().fold(kinds.join("\n"), |text, field| text.replace(&format!("{field}: None, "), ""));
    insta::assert_snapshot!(text);
}
