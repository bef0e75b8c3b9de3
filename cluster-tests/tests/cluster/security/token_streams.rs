//! Revoking a token ends its open streams on every node.

use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, Party, Quality, Raw, Security, by_name, shell};
use futures::future::{BoxFuture, join_all};
use futures::{FutureExt, Stream, StreamExt, stream};
use sandkeeper_client::v1;
use tokio::time::timeout;
use tonic::{Code, Response, Status, Streaming};

/// How long a revoked token's streams may stay open.
const PROMISE: Duration = Duration::from_secs(5);

/// A request stream that sends one message and stays open.
fn open_with<T>(first: T) -> impl Stream<Item = T> {
    stream::iter([first]).chain(stream::pending())
}

/// Waits for the first message. The returned future yields the status that ends the stream.
async fn end_of<T: Send + 'static>(
    opened: Result<Response<Streaming<T>>, Status>,
) -> BoxFuture<'static, Code> {
    let mut messages = opened.unwrap().into_inner();
    assert!(messages.message().await.unwrap().is_some());
    let end = async move {
        loop {
            match messages.message().await {
                Ok(Some(_)) => {}
                Ok(None) => return Code::Ok,
                Err(status) => return status.code(),
            }
        }
    };
    end.boxed()
}

/// Opens a watch, a log stream, an exec and a create stream, without the client library's retries.
async fn open_streams(raw: &Raw) -> [BoxFuture<'static, Code>; 4] {
    let watch = v1::WatchEventsRequest::default();
    let logs = v1::StreamLogsRequest { r#ref: Some(by_name("web")), follow: true, ..Default::default() };
    let command = v1::ExecCommand { command: vec!["sleep".into(), "600".into()], ..Default::default() };
    let task = Some(v1::ExecTask::from(v1::exec_task::Task::Command(command)));
    let start = v1::exec_sandbox_request::Message::Start(v1::ExecStart { r#ref: Some(by_name("web")), task });
    let open = v1::OpenCreateStream { client_id: uuid::Uuid::new_v4().to_string(), ..Default::default() };
    let open = v1::create_sandboxes_request::Message::Open(open);
    let exec = open_with(v1::ExecSandboxRequest { message: Some(start) });
    let creates = open_with(v1::CreateSandboxesRequest { message: Some(open) });
    [
        end_of(raw.events().watch_events(watch).await).await,
        end_of(raw.sandboxes().stream_logs(logs).await).await,
        end_of(raw.sandboxes().exec_sandbox(exec).await).await,
        end_of(raw.sandboxes().create_sandboxes(creates).await).await,
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_end_on_every_node_even_if_it_is_cut_off() {
    let options =
        ClusterOptions { agents: 1, links: true, security: Security::Secured, ..Default::default() };
    let cluster = Cluster::start_with(ClusterOptions { election_ms: Some(2_000), ..options }).await;
    let token = cluster.create_token("alice", v1::Role::User, "team").await;
    let other = cluster.create_token("bob", v1::Role::User, "team").await;
    let web =
        v1::CreateSandboxRequest { mode: v1::Mode::Strong.into(), ..shell("web", "echo up; sleep 600") };
    cluster.client_with_token(&token).create(web).await.unwrap();
    let (leader, alone) = (cluster.wait_leader().await, cluster.follower().await);
    let mut streams = Vec::new();
    for node in cluster.running() {
        streams.push(join_all(open_streams(&cluster.api_with_token(node, &token).raw()).await));
    }
    let unaffected = open_streams(&cluster.api_with_token(leader, &other).raw()).await;

    let peers = cluster.running().into_iter().filter(|node| *node != alone).map(Party::Node);
    let links = peers.flat_map(|peer| [(Party::Node(alone), peer), (peer, Party::Node(alone))]);
    let cut = links.map(|link| (link, Quality { cut: true, ..Quality::default() }));
    let _fault = cluster.links.as_ref().unwrap().impair(cut.collect());
    let revoke = v1::RevokeTokenRequest { name: "alice".into(), ..Default::default() };
    cluster.client_of(&[leader]).revoke_token(revoke).await.unwrap();

    let ends = timeout(PROMISE, join_all(streams)).await.expect("a revoked token's stream is still open");
    for (node, codes) in ends.into_iter().enumerate() {
        // The isolated node cannot know of the revocation, so it stops trusting every token.
        // An exec ends with ABORTED, which clients do not retry.
        let isolated = [Code::Unavailable, Code::Unavailable, Code::Aborted, Code::Unavailable];
        assert_eq!(codes, if node == alone { isolated } else { [Code::Unauthenticated; 4] }, "n{node}");
    }
    let read = v1::ReadOptions { consistency: v1::Consistency::Local.into(), min_revision: 0 };
    let local = v1::ListSandboxesRequest { read: Some(read), ..Default::default() };
    cluster.api_with_token(alone, &token).raw().sandboxes().list_sandboxes(local).await.unwrap_err();
    for stream in unaffected {
        assert_eq!(stream.now_or_never(), None, "another token's stream has ended");
    }
}
