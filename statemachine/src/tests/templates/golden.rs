//! The stored form of everything that came with cluster version 8. Never regenerate it.

use bytes::Bytes;

use super::*;
use crate::tests::golden::{hex, unhex};

/// One entry, and then the snapshot chunks of its state.
const VERSION_8: &str = include_str!("../golden/version-8.hex");

#[test]
fn version_8_matches_its_golden_file() {
    let lines: Vec<_> = VERSION_8.lines().collect();
    let mut state = State::new();
    state.apply(&Entry::decode(&Bytes::from(unhex(lines[0]))).unwrap(), TERM);
    assert_eq!(state.snapshot_chunks().map(|chunk| hex(&chunk)).collect::<Vec<_>>(), lines[1..]);
    let loaded = State::from_snapshot_chunks(lines[1..].iter().map(|line| Ok::<_, !>(unhex(line))));
    assert!(loaded.unwrap() == state);

    let template = state.template(&name("py")).unwrap();
    assert_eq!((template.hits, template.misses, state.pool_status(template, START).failures), (1, 2, 1));
    let mine = state.sandbox_named(&name("mine")).unwrap();
    assert!(mine.spec.template.is_claimed() && mine.status.is_suspended());
    let options = mine.spec.template.options();
    assert!(options.no_init && options.allow_setuid && options.egress.is_some() && options.idle.is_some());
}
