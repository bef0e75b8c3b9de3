//! Credentials travel with every call, stay out of messages, and are not retried when they are rejected.

use std::time::Duration;

use sandkeeper_proto::v1;
use tokio::time::Instant;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::fake::{Fake, events, nobody};
use crate::{Client, ClientError, ConfigError, ExecTask};

const SECRET: &str = "skt_not-a-real-secret";

fn client(fake: &Fake) -> Client {
    Client::builder()
        .servers([&fake.address])
        .token(SECRET)
        .deadline(Duration::from_secs(20))
        .build()
        .unwrap()
}

/// Makes a unary call, and opens a watch, a log stream, an exec and a create stream.
async fn every_kind_of_call(client: &Client) -> [Result<(), ClientError>; 5] {
    let mut creates = client.create_stream("");
    creates.send(v1::CreateSandboxRequest::default()).await.unwrap();
    [
        creates.next().await.unwrap().map(drop),
        client.create(v1::CreateSandboxRequest::default()).await.map(drop),
        client.watch(1, v1::EventFilter::default()).next().await.map(drop),
        client.logs(v1::StreamLogsRequest::default()).await.map(drop),
        client.exec(v1::SandboxRef::default(), ExecTask::Command(v1::ExecCommand::default())).await.map(drop),
    ]
}

fn accept_streams(fake: &Fake) {
    fake.script().watches.push_back(vec![Ok(events(&[1]))]);
    fake.script().logs.push_back(Vec::new());
}

fn sent(fake: &Fake, key: &str) -> Vec<String> {
    let calls = &fake.script().metadata;
    calls.iter().map(|call| call.get(key).map_or("", |value| value.to_str().unwrap()).to_owned()).collect()
}

fn status(code: Code, reason: &str, retry_after: Option<Duration>) -> Status {
    let mut details = ErrorDetails::with_error_info(reason, "sandkeeper", []);
    if retry_after.is_some() {
        details.set_retry_info(retry_after);
    }
    Status::with_error_details(code, "rejected", details)
}

#[tokio::test]
async fn every_call_of_a_derived_client_carries_the_credentials() {
    let (first, second) = (Fake::start().await, Fake::start().await);
    accept_streams(&second);
    let gateway = client(&first).acting_for("team", "ssh key 1").unwrap();
    let derived = gateway.to_builder().servers([&second.address]).build().unwrap();
    every_kind_of_call(&derived).await.into_iter().for_each(Result::unwrap);
    assert_eq!(sent(&second, "authorization"), vec![format!("Bearer {SECRET}"); 6]);
    assert_eq!(sent(&second, "sandkeeper-acting-namespace"), ["team"; 6]);
    assert_eq!(sent(&second, "sandkeeper-actor"), ["ssh key 1"; 6]);

    client(&first).with_token("skt_other\n").unwrap().revision().await.unwrap();
    assert_eq!(sent(&first, "authorization"), ["Bearer skt_other"]);
    assert_eq!(sent(&first, "sandkeeper-actor"), [""]);
}

#[tokio::test]
async fn denials_are_not_retried() {
    for (code, reason) in [
        (Code::Unauthenticated, "UNAUTHENTICATED"),
        (Code::PermissionDenied, "PERMISSION_DENIED"),
        (Code::ResourceExhausted, "QUOTA_EXCEEDED"),
    ] {
        let fake = Fake::start().await;
        fake.script().rejections.extend(vec![status(code, reason, None); 6]);
        for result in every_kind_of_call(&client(&fake)).await {
            assert_eq!(result.unwrap_err().reason(), Some(reason));
        }
        assert_eq!(fake.script().metadata.len(), 5);
    }
}

#[tokio::test]
async fn a_rate_limit_is_retried_after_its_hint() {
    const HINT: Duration = Duration::from_millis(100);
    let fake = Fake::start().await;
    accept_streams(&fake);
    let limited = status(Code::ResourceExhausted, "RATE_LIMITED", Some(HINT));
    let client = client(&fake);
    let after_the_hint = async |call: futures::future::BoxFuture<'_, Result<(), ClientError>>| {
        fake.script().rejections.push_back(limited.clone());
        let began = Instant::now();
        call.await.unwrap();
        assert!(began.elapsed() >= HINT);
    };
    let mut watch = client.watch(1, v1::EventFilter::default());
    let task = ExecTask::Command(v1::ExecCommand::default());
    after_the_hint(Box::pin(async { client.revision().await.map(drop) })).await;
    after_the_hint(Box::pin(async { watch.next().await.map(drop) })).await;
    after_the_hint(Box::pin(async { client.exec(v1::SandboxRef::default(), task).await.map(drop) })).await;
    // The fake lacks RunTask, so the command takes one more call.
    assert_eq!(fake.script().metadata.len(), 7);

    // A retry delay beyond the deadline is left to the caller.
    fake.script().rejections.push_back(status(
        Code::ResourceExhausted,
        "RATE_LIMITED",
        Some(Duration::from_secs(9)),
    ));
    let error =
        client.with_deadline(Duration::from_secs(8)).create(v1::CreateSandboxRequest::default()).await;
    let error = error.unwrap_err();
    assert!(error.reason() == Some("RATE_LIMITED") && !error.may_have_taken_effect(), "{error}");
}

#[tokio::test]
async fn secrets_stay_out_of_debug_output_and_errors() {
    let builder = Client::builder().servers(["n1:1"]).token(SECRET);
    let with_key = builder.clone().certificate_pem("certificate", SECRET);
    let errors = [with_key.clone().build(), builder.clone().token(format!("{SECRET} x")).build()];
    let errors = errors.map(Result::unwrap_err);
    assert!(matches!(errors, [ConfigError::BadTls { .. }, ConfigError::BadToken]));
    let client = builder.build().unwrap();
    let watch = client.watch(0, v1::EventFilter::default());
    let shown = format!("{with_key:?} {client:?} {watch:?} {errors:?} {} {}", errors[0], errors[1]);
    assert!(!shown.contains(SECRET), "{shown}");
    assert_eq!(client.acting_for("team", "\n").unwrap_err(), ConfigError::BadActing { field: "actor" });
}

#[tokio::test]
async fn a_server_without_tls_is_a_final_error() {
    let (plain, dead) = (Fake::start().await, nobody().await);
    let authority = sandkeeper_pki::Authority::generate("test").unwrap();
    let builder = client(&plain).to_builder().servers([&dead, &plain.address]);
    for result in every_kind_of_call(&builder.ca_pem(authority.certificate_pem()).build().unwrap()).await {
        assert_eq!(result.unwrap_err().reason(), Some("TLS_NOT_SUPPORTED"));
    }
    assert!(plain.script().metadata.is_empty(), "the token must not be sent in plain text");
}
