//! The stored form of everything that came with cluster version 7.

use bytes::Bytes;

use super::*;
use crate::tests::golden::{hex, unhex};

/// One entry, and then the snapshot chunks of its state.
const VERSION_7: &str = include_str!("../golden/version-7.hex");

#[test]
fn version_7_matches_its_golden_file() {
    let lines: Vec<_> = VERSION_7.lines().collect();
    let mut state = State::new();
    state.apply(&Entry::decode(&Bytes::from(unhex(lines[0]))).unwrap(), TERM);
    assert_eq!(state.snapshot_chunks().map(|chunk| hex(&chunk)).collect::<Vec<_>>(), lines[1..]);
    let loaded = State::from_snapshot_chunks(lines[1..].iter().map(|line| Ok::<_, !>(unhex(line))));
    assert!(loaded.unwrap() == state);

    assert!(state.is_secured() && state.is_revoked("agent/a3", START));
    let tokens: Vec<_> = state.tokens().map(|token| (token.spec.name.as_str(), token.joined.len())).collect();
    assert_eq!(tokens, [("join", 1), ("node", 0), ("op", 0), ("root", 0), ("user", 0)]);
    assert!(state.authenticate(&TokenProof::of("user"), START).unwrap().spec.grants.host_ports);
    assert_eq!(state.quota(&label("a")).unwrap().sandboxes, Some(5));
    let template = &state.sandbox_named(&name("a/web")).unwrap().spec.template;
    assert_eq!((template.isolation, template.sealed().count()), (Some(Isolation::RuntimeAndNetwork), 2));
}
