//! The stored form of issuers, logins and owners.

use bytes::Bytes;

use super::*;
use crate::tests::golden::{hex, unhex};

/// Entries, an empty line, and the snapshot chunks of their state. Never regenerate it.
const PEOPLE: &str = include_str!("../../golden/version-19-people.hex");

#[test]
fn people_keep_their_bytes() {
    let (entries, chunks) = PEOPLE.split_once("\n\n").unwrap();
    let mut state = State::new();
    for line in entries.lines() {
        let entry = Entry::decode(&Bytes::from(unhex(line))).unwrap();
        assert!(matches!(state.apply(&entry, TERM), Applied::Done { .. }));
    }
    assert!(state.snapshot_chunks().map(|chunk| hex(&chunk)).eq(chunks.lines()));
    assert!(
        State::from_snapshot_chunks(chunks.lines().map(|line| Ok::<_, !>(unhex(line)))).unwrap() == state
    );

    assert_eq!(**state.issuer(&label("corp")).unwrap(), corp());
    assert!(state.is_private(&label("eng")) && state.blocked_since(&subject("bob")).is_some());
    assert_eq!(state.logins().next().unwrap().owner().name(), "ann@example.com");
    let token = state.token(&label("eng")).unwrap();
    assert!(token.last_used.is_some() && token.creators == Some(vec![Owner::certificate("admin/ops")]));
    assert!(state.authenticate_ssh_key(&key(1).digest, START).unwrap().is_personal());
    assert_eq!(state.sandbox_named(&name("eng/a")).unwrap().owner(), Some(&Owner::token("eng")));
}
