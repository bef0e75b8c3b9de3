//! `MultiplexWrites`, as another gRPC client speaks it.

use cluster_tests::{LONG, Raw, Refused};
use futures::{StreamExt, TryStreamExt, stream};
use sandkeeper_client::{Code, v1};
use sandkeeper_proto::multiplex::{MAX_METADATA_ENTRIES, MAX_REQUEST_BYTES, MAX_WRITE_BYTES, MAX_WRITES};
use sandkeeper_proto::rpc::Unary;
use tokio::time::timeout;
use tonic::Status;
use v1::multiplex_service_client::MultiplexServiceClient;

use super::{fresh, start, stuck};

fn write<R: Unary>(request: &R, metadata: &[(&str, &str)]) -> v1::MultiplexedWrite {
    v1::MultiplexedWrite {
        sequence: 0,
        method: R::PATH.to_owned(),
        metadata: metadata.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
        request: request.encode_to_vec().into(),
    }
}

fn numbered(writes: Vec<v1::MultiplexedWrite>) -> Vec<v1::MultiplexedWrite> {
    (1..).zip(writes).map(|(sequence, write)| v1::MultiplexedWrite { sequence, ..write }).collect()
}

/// Runs a session with one request, and returns the codes of its writes.
async fn codes(raw: &Raw, writes: Vec<v1::MultiplexedWrite>) -> Result<Vec<Code>, Status> {
    let requests = stream::iter([v1::MultiplexWritesRequest { cancelled: Vec::new(), writes }]);
    let responses = MultiplexServiceClient::new(raw.transport()).multiplex_writes(requests).await?;
    let results = responses.into_inner().map_ok(|response| response.results).try_concat();
    let mut results = timeout(LONG, results).await.unwrap()?;
    results.sort_by_key(|result| result.sequence);
    Ok(results.iter().map(|result| Code::from_i32(result.code)).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_write_fails_alone_and_a_bad_request_ends_its_session() {
    let cluster = start(1, &[]).await;
    let token = cluster.create_token("ci", v1::Role::User, "ci").await;
    let (raw, bearer) = (cluster.api_with_token(0, &token).raw(), ("authorization", token.as_str()));
    let good = || write(&fresh(), &[bearer]);
    let of_size = |bytes| v1::MultiplexedWrite { request: vec![0_u8; bytes].into(), ..good() };
    let metadata = (0..=MAX_METADATA_ENTRIES).map(|key| (format!("k{key}"), String::new())).collect();
    let cases = [
        // It does not inherit the session's token.
        (write(&fresh(), &[]), Code::Unauthenticated),
        (write(&stuck("late"), &[bearer, ("grpc-timeout", "2S")]), Code::DeadlineExceeded),
        (write(&v1::ListSandboxesRequest::default(), &[bearer]), Code::InvalidArgument),
        (write(&v1::CordonAgentRequest::default(), &[bearer]), Code::PermissionDenied),
        (write(&fresh(), &[bearer, ("a key", "\n")]), Code::InvalidArgument),
        (v1::MultiplexedWrite { metadata, ..good() }, Code::InvalidArgument),
        (v1::MultiplexedWrite { method: "nothing".to_owned(), ..good() }, Code::Unimplemented),
        (of_size(1), Code::Internal),
        (of_size(MAX_WRITE_BYTES), Code::ResourceExhausted),
        (good(), Code::Ok),
    ];
    let (writes, expected): (Vec<_>, Vec<_>) = cases.into_iter().unzip();
    assert_eq!(codes(&raw, numbered(writes)).await.unwrap(), expected);

    let empty = |count| numbered(vec![v1::MultiplexedWrite::default(); count]);
    assert_eq!(codes(&raw, empty(MAX_WRITES)).await.unwrap().len(), MAX_WRITES);
    let refused = async |writes| Refused::new("a session", &codes(&raw, writes).await.unwrap_err());
    refused(empty(MAX_WRITES + 1)).await.names(&["writes"]);
    refused([empty(1), empty(1)].concat()).await.names(&["writes.sequence"]);
    refused(vec![of_size(MAX_REQUEST_BYTES)]).await.is(Code::ResourceExhausted, "REQUEST_TOO_LARGE");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_stops_responds_to_waiting_writes_and_ends_the_session() {
    let mut cluster = start(1, &[]).await;
    let writes = numbered(vec![write(&stuck("waits"), &[]), write(&fresh(), &[])]);
    let requests = stream::iter([v1::MultiplexWritesRequest { cancelled: Vec::new(), writes }]);
    let mut client = MultiplexServiceClient::new(cluster.raw(0).transport());
    let mut responses =
        client.multiplex_writes(requests.chain(stream::pending())).await.unwrap().into_inner();
    let mut next = async || timeout(LONG, responses.next()).await.unwrap().unwrap();
    assert!(next().await.unwrap().leader.unwrap().is_this_node);
    assert_eq!(next().await.unwrap().results[0].sequence, 2);
    cluster.stop_node(0);
    assert_eq!(Code::from_i32(next().await.unwrap().results[0].code), Code::Unavailable);
    Refused::new("the session", &next().await.unwrap_err()).is(Code::Unavailable, "SHUTTING_DOWN");
}
