//! Unary calls: server selection, retries, request ids and deadlines.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use sandkeeper_proto::v1;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::fake::{Answer, FORK_DURATION, Fake, nobody};
use crate::{Client, ClientError, ConfigError, Selection, ServerFailureKind};

fn create(name: &str) -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest { name: name.into(), ..Default::default() }
}

fn client(servers: &[&str]) -> Client {
    Client::builder().servers(servers.iter().copied()).deadline(Duration::from_secs(20)).build().unwrap()
}

#[tokio::test]
async fn a_dead_server_is_skipped_and_the_working_one_is_kept() {
    let (dead, alive) = (nobody().await, Fake::start().await);
    let client = client(&[&dead, &alive.address]);
    client.create(create("a")).await.unwrap();
    assert_eq!(client.pick_first_server(), 1, "the one that answered is asked first");
    client.create(create("b")).await.unwrap();
    assert_eq!(alive.script().creates.len(), 2);
}

#[tokio::test]
async fn only_a_call_that_waits_for_an_upload_outlasts_the_ordinary_deadline() {
    let fake = Fake::start().await;
    let client = client(&[&fake.address]).with_deadline(FORK_DURATION / 3);
    client.fork(v1::ForkSandboxRequest::default()).await.unwrap();

    let no_upload = v1::ForkSandboxRequest { from_last_checkpoint: true, ..Default::default() };
    assert!(matches!(client.fork(no_upload).await, Err(ClientError::Deadline { .. })));
    let limited =
        client.with_upload_deadline(FORK_DURATION / 2).fork(v1::ForkSandboxRequest::default()).await;
    assert!(matches!(limited, Err(ClientError::Deadline { request_id: Some(_), .. })));
}

#[tokio::test]
async fn round_robin_takes_turns() {
    let (one, two) = (Fake::start().await, Fake::start().await);
    let builder = Client::builder().servers([&one.address, &two.address].map(String::as_str));
    let client = builder.selection(Selection::RoundRobin).build().unwrap();
    for name in ["a", "b", "c", "d"] {
        client.create(create(name)).await.unwrap();
    }
    assert_eq!((one.script().creates.len(), two.script().creates.len()), (2, 2));
}

#[tokio::test]
async fn every_attempt_has_the_same_request_id() {
    let (one, two) = (Fake::start().await, Fake::start().await);
    one.script().answers.push_back(Answer::Status(Status::unavailable("no leader")));
    two.script().answers.push_back(Answer::Status(Status::unavailable("no leader")));
    let client = client(&[&one.address, &two.address]);
    let answer = client.create(create("a")).await.unwrap();
    let sent: Vec<_> = [&one, &two].iter().flat_map(|fake| fake.script().creates.clone()).collect();
    assert_eq!(sent.len(), 3);
    assert!(!sent[0].request_id.is_empty(), "the client makes an id");
    assert!(sent.iter().all(|request| request.request_id == sent[0].request_id));
    assert_eq!(answer.sandbox.unwrap().request_id, sent[0].request_id);
}

#[tokio::test]
async fn the_callers_request_id_is_kept() {
    let fake = Fake::start().await;
    let request = v1::CreateSandboxRequest { request_id: "mine".into(), ..create("a") };
    client(&[&fake.address]).create(request).await.unwrap();
    assert_eq!(fake.script().creates[0].request_id, "mine");
}

#[tokio::test]
async fn a_silent_server_is_abandoned_before_the_deadline() {
    let (silent, alive) = (Fake::start().await, Fake::start().await);
    silent.script().answers.push_back(Answer::Silence);
    let builder = Client::builder().servers([&silent.address, &alive.address].map(String::as_str));
    let client = builder.deadline(Duration::from_secs(8)).build().unwrap();
    client.create(create("a")).await.unwrap();
    let (first, second) = (silent.script().creates[0].clone(), alive.script().creates[0].clone());
    assert_eq!(first.request_id, second.request_id);
    assert!(silent.script().timeouts[0].is_some(), "the deadline travels with the request");
}

#[tokio::test]
async fn a_broken_connection_fails_over_immediately() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let breaks = listener.local_addr().unwrap().to_string();
    // Simulate a killed server: the connection closes while the request is in flight.
    tokio::spawn(async move {
        loop {
            let (mut connection, _) = listener.accept().await.unwrap();
            let _ = connection.read(&mut [0; 1024]).await;
        }
    });
    let alive = Fake::start().await;
    let began = Instant::now();
    client(&[&breaks, &alive.address]).create(create("a")).await.unwrap();
    assert!(began.elapsed() < Duration::from_secs(6), "no timeout was waited for: {:?}", began.elapsed());
    assert_eq!(alive.script().creates.len(), 1);
}

#[tokio::test]
async fn a_server_specific_refusal_is_final_if_no_other_server_succeeds() {
    let details = || {
        let mut details = ErrorDetails::new();
        details.set_error_info("AGENT_NOT_CONNECTED", "sandkeeper", HashMap::new());
        Answer::Status(Status::with_error_details(
            Code::FailedPrecondition,
            "agent a1 is not connected",
            details,
        ))
    };
    let (one, two) = (Fake::start().await, Fake::start().await);
    one.script().answers.push_back(details());
    client(&[&one.address, &two.address]).create(create("a")).await.unwrap();
    assert_eq!(two.script().creates.len(), 1, "the other one has the session");

    let dead = nobody().await;
    one.script().answers.push_back(details());
    let error = client(&[&one.address, &dead]).create(create("b")).await.unwrap_err();
    assert_eq!(error.to_string(), "agent a1 is not connected (FAILED_PRECONDITION, AGENT_NOT_CONNECTED)");
}

#[tokio::test]
async fn a_disk_fault_fails_over_to_another_server() {
    let (broken, sound) = (Fake::start().await, Fake::start().await);
    let details = ErrorDetails::with_error_info("FAULT", "sandkeeper", HashMap::new());
    let fault = Status::with_error_details(Code::Internal, "can't read its history", details);
    broken.script().answers.push_back(Answer::Status(fault));
    client(&[&broken.address, &sound.address]).create(create("a")).await.unwrap();
    assert_eq!(sound.script().creates.len(), 1);
}

#[tokio::test]
async fn a_leaderless_servers_retry_hint_does_not_delay_failover() {
    let (one, two) = (Fake::start().await, Fake::start().await);
    let hint = ErrorDetails::with_retry_info(Some(Duration::from_secs(15)));
    let no_leader = Status::with_error_details(Code::Unavailable, "no leader is known", hint);
    one.script().answers.push_back(Answer::Status(no_leader));
    let began = Instant::now();
    client(&[&one.address, &two.address]).create(create("a")).await.unwrap();
    assert!(began.elapsed() < Duration::from_secs(14), "{:?}", began.elapsed());
}

#[tokio::test]
async fn an_error_message_does_not_repeat_the_code() {
    let fake = Fake::start().await;
    let mut details = ErrorDetails::new();
    details.set_error_info("FAILED_PRECONDITION", "sandkeeper", HashMap::new());
    let status = Status::with_error_details(Code::FailedPrecondition, "not now", details);
    fake.script().answers.push_back(Answer::Status(status));
    let error = client(&[&fake.address]).create(create("a")).await.unwrap_err();
    assert_eq!(error.to_string(), "not now (FAILED_PRECONDITION)");
}

#[tokio::test]
async fn a_refusal_is_final_and_has_all_details() {
    let (one, two) = (Fake::start().await, Fake::start().await);
    let mut details = ErrorDetails::new();
    details.set_error_info("NAME_TAKEN", "sandkeeper", HashMap::from([("sandbox_id".into(), "abc".into())]));
    details.add_bad_request_violation("name", "taken by abc");
    let status = Status::with_error_details(Code::AlreadyExists, "the name is taken", details);
    one.script().answers.push_back(Answer::Status(status));
    let error = client(&[&one.address, &two.address]).create(create("a")).await.unwrap_err();
    let refusal = error.refusal().unwrap();
    assert_eq!((refusal.code, refusal.reason.as_deref()), (Code::AlreadyExists, Some("NAME_TAKEN")));
    assert_eq!(refusal.details["sandbox_id"], "abc");
    assert_eq!(refusal.violations[0].field, "name");
    assert_eq!(error.to_string(), "the name is taken (ALREADY_EXISTS, NAME_TAKEN)\n  name: taken by abc");
    assert_eq!((one.script().creates.len(), two.script().creates.len()), (1, 0));
}

#[tokio::test]
async fn a_full_queue_invites_a_retry_and_a_full_fleet_does_not() {
    let fake = Fake::start().await;
    let delay = ErrorDetails::with_retry_info(Some(Duration::from_millis(5)));
    let busy = Status::with_error_details(Code::ResourceExhausted, "the queue is full", delay);
    fake.script().answers.extend([Answer::Status(busy), Answer::Ok]);
    let client = client(&[&fake.address]);
    client.create(create("a")).await.unwrap();
    assert_eq!(fake.script().creates.len(), 2);

    // An operator must free disk space first, which takes longer than any caller waits.
    let later = ErrorDetails::with_retry_info(Some(Duration::from_secs(30)));
    let low = Status::with_error_details(Code::ResourceExhausted, "a disk is low", later);
    for answer in [Status::resource_exhausted("no free slot"), low] {
        let asked = fake.script().creates.len();
        fake.script().answers.push_back(Answer::Status(answer));
        let error = client.create(create("b")).await.unwrap_err();
        assert_eq!(error.code(), Some(Code::ResourceExhausted));
        assert_eq!(fake.script().creates.len(), asked + 1);
    }
}

#[tokio::test]
async fn without_any_server_the_error_names_them_all() {
    let (one, two) = (nobody().await, nobody().await);
    let builder = Client::builder().servers([&one, &two].map(String::as_str));
    let client = builder.unreachable_after(Duration::ZERO).build().unwrap();
    let error = client.create(create("a")).await.unwrap_err();
    let ClientError::Unreachable(failures) = &error else { panic!("{error}") };
    assert!(failures.iter().all(|failure| failure.kind == ServerFailureKind::NotConnected));
    let text = error.to_string();
    assert!(text.contains(&one) && text.contains(&two) && text.contains("refused"), "{text}");
}

#[tokio::test]
async fn a_server_with_a_slow_handshake_is_not_unreachable() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let authority = sandkeeper_pki::Authority::generate("test").unwrap();
    let builder = Client::builder().servers([listener.local_addr().unwrap().to_string()]);
    let builder = builder.ca_pem(authority.certificate_pem());
    let client =
        builder.unreachable_after(Duration::from_secs(1)).deadline(Duration::from_mins(1)).build().unwrap();
    let second_attempt = async {
        let _stalled = listener.accept().await.unwrap();
        listener.accept().await.unwrap()
    };
    tokio::select! {
        ended = client.create(create("a")) => panic!("the client gave up: {ended:?}"),
        _ = second_attempt => {}
    }
}

#[tokio::test]
async fn the_deadline_ends_a_call_that_is_never_answered() {
    let fake = Fake::start().await;
    let client = client(&[&fake.address]).with_deadline(Duration::from_millis(300));
    let began = Instant::now();
    let error = client.wait(v1::SandboxRef::default(), [v1::Phase::Running]).await.unwrap_err();
    assert!(matches!(error, ClientError::Deadline { .. }), "{error}");
    assert!(began.elapsed() < Duration::from_secs(10));
}

#[tokio::test]
async fn a_deadline_error_has_the_request_id() {
    let fake = Fake::start().await;
    fake.script().answers.push_back(Answer::Silence);
    let client = client(&[&fake.address]).with_deadline(Duration::from_millis(300));
    let error = client.create(create("a")).await.unwrap_err();
    let said = error.to_string();
    let ClientError::Deadline { request_id: Some(id), .. } = error else { panic!("{error}") };
    assert_eq!(fake.script().creates[0].request_id, id);
    assert!(said.contains(&id), "{said}");
}

#[tokio::test]
async fn a_request_to_a_server_that_died_may_have_taken_effect() {
    let client = client(&[&dies_when_asked().await]).with_deadline(Duration::from_secs(2));
    let error = client.create(create("a")).await.unwrap_err();
    assert!(matches!(error, ClientError::Deadline { request_id: Some(_), .. }), "{error}");
}

#[tokio::test]
async fn a_failed_read_never_counts_as_having_taken_effect() {
    let client = client(&[&dies_when_asked().await]).with_deadline(Duration::from_secs(2));
    let error = client.wait(v1::SandboxRef::default(), [v1::Phase::Running]).await.unwrap_err();
    assert!(matches!(error, ClientError::Unreachable(_)), "{error}");
}

/// The address of a server that receives one request and then dies.
async fn dies_when_asked() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let (mut caller, _) = listener.accept().await.unwrap();
        drop(listener);
        let _ = caller.read(&mut [0; 1024]).await;
    });
    address
}

#[tokio::test]
async fn no_leader_by_the_deadline_is_unreachable_with_each_nodes_error() {
    let fake = Fake::start().await;
    let no_leader = || Answer::Status(Status::unavailable("no leader since 3 s"));
    fake.script().answers.extend(std::iter::repeat_with(no_leader).take(100));
    let client = client(&[&fake.address]).with_deadline(Duration::from_secs(2));
    let error = client.create(create("a")).await.unwrap_err();
    assert!(matches!(error, ClientError::Unreachable(_)), "{error}");
    assert!(error.to_string().contains("no leader since 3 s"), "{error}");
    assert!(fake.script().creates.len() > 1, "it was tried again");
}

#[tokio::test]
async fn a_mutation_without_a_request_id_is_not_resent() {
    let (dead, one, two) = (nobody().await, Fake::start().await, Fake::start().await);
    let client = client(&[&dead, &one.address, &two.address]);
    client.transfer_leadership("").await.unwrap_err();
    assert_eq!((one.script().revision, two.script().revision), (1, 0));
}

#[tokio::test]
async fn a_list_is_read_page_by_page() {
    let fake = Fake::start().await;
    let all = client(&[&fake.address]).list_all(v1::ListSandboxesRequest::default()).await.unwrap();
    let names: Vec<_> = all.sandboxes.iter().map(|sandbox| sandbox.name.as_str()).collect();
    assert_eq!(names, ["a", "b", "c"]);
    assert_eq!(all.next_page_token, "");
}

#[tokio::test]
async fn a_list_restarts_if_its_state_expires_between_pages() {
    let fake = Fake::start().await;
    fake.script().forgotten_lists = 1;
    let all = client(&[&fake.address]).list_all(v1::ListSandboxesRequest::default()).await.unwrap();
    assert_eq!((all.sandboxes.len(), fake.script().forgotten_lists), (3, 0));
    fake.script().forgotten_lists = 100;
    let error = client(&[&fake.address]).list_all(v1::ListSandboxesRequest::default()).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::Aborted), "{error}");
}

#[tokio::test]
async fn a_page_that_ignores_the_selector_is_rejected() {
    let fake = Fake::start().await;
    let request = v1::ListSandboxesRequest { selector: "team!=a".into(), ..Default::default() };
    let client = client(&[&fake.address]);
    assert_eq!(client.list(request.clone()).await.unwrap_err().code(), Some(Code::Unimplemented));
    assert_eq!(client.list_all(request).await.unwrap_err().code(), Some(Code::Unimplemented));
}

#[tokio::test]
async fn each_server_can_be_called_individually() {
    let (one, two) = (Fake::start().await, Fake::start().await);
    for (address, client) in client(&[&one.address, &two.address]).on_each_server() {
        assert_eq!(client.servers().collect::<Vec<_>>(), [address.as_str()]);
        client.create(create("a")).await.unwrap();
    }
    assert_eq!((one.script().creates.len(), two.script().creates.len()), (1, 1));
}

#[tokio::test]
async fn addresses_are_validated_when_the_client_is_built() {
    assert_eq!(Client::builder().build().unwrap_err(), ConfigError::NoServers);
    for bad in ["node-1", ":7600", "http://node-1:7600", "node-1:http", "a b:1"] {
        let error = Client::builder().servers([bad]).build().unwrap_err();
        assert!(
            matches!(&error, ConfigError::BadAddress { address, .. } if address == bad),
            "{bad}: {error}"
        );
    }
    Client::builder().servers(["[::1]:7600", "node-1.example:7600"]).build().unwrap();
}
