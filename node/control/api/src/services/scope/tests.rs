use sandkeeper_statemachine::{SandboxName, Shortage};

use super::*;

fn user() -> Scope {
    Scope { reach: Reach::default(), namespace: Some("own".parse().unwrap()), is_viewer: false }
}

#[test]
fn a_missing_filter_selects_the_own_namespace() {
    let mut watch = v1::WatchEventsRequest::default();
    watch.confine(&Scope::default()).unwrap();
    assert_eq!(watch.filter, None);
    watch.confine(&user()).unwrap();
    assert_eq!(watch.filter.unwrap().namespace, "own");
}

#[test]
fn a_rejected_batch_does_not_count_the_queue_of_other_namespaces() {
    let rejection = |waiting| {
        let shortage = Shortage { agents: 1, slots: 1, waiting, ..Shortage::default() };
        let name = SandboxName { namespace: Label::default_name(), name: Label::default_name() };
        Rejection::InBatch { index: 0, name, why: Box::new(Rejection::NoCapacity(shortage)) }
    };
    let mut redacted = rejection(7);
    Scope::default().redact_rejection(&mut redacted);
    assert_eq!(redacted, rejection(7));
    user().redact_rejection(&mut redacted);
    assert_eq!(redacted, rejection(0));
}

#[test]
fn a_viewer_sees_no_value_of_a_header() {
    let egress_headers = vec!["api.test:8443=Authorization: Bearer hunter2".to_owned()];
    let options = Some(Box::new(v1::SandboxOptions { egress_headers, ..Default::default() }));
    let mut sandbox = v1::Sandbox { options, ..Default::default() };
    Scope { is_viewer: true, ..user() }.redact([&mut sandbox]);
    assert_eq!(sandbox.options.unwrap().egress_headers, ["api.test:8443=Authorization: ***"]);
}
