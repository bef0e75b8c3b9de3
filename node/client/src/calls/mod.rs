//! The typed methods: one for each RPC, in a file for each service.

mod access;
mod cluster;
mod event;
mod file;
mod fleet;
mod job;
mod process;
mod sandbox;
mod ssh_key;
mod template;
mod version;
mod volume;

use sandkeeper_proto::v1;
use uuid::Uuid;

/// The options for the page after the one with `header`. A lagging node must not serve it from an older revision, or
/// a watch from the first page's revision would miss changes.
fn not_older(read: Option<v1::ReadOptions>, header: Option<&v1::ResponseHeader>) -> v1::ReadOptions {
    v1::ReadOptions { min_revision: header.map_or(0, |header| header.revision), ..read.unwrap_or_default() }
}

/// Generates a request ID if the caller set none. It is generated before the first attempt, so all attempts share it.
fn with_request_id(request_id: &mut String) -> String {
    if request_id.is_empty() {
        *request_id = Uuid::new_v4().to_string();
    }
    request_id.clone()
}

/// A unary call, with the retries of `attempts.rs`.
macro_rules! unary {
    ($client:expr, $service:ident, $method:ident, $kind:expr, $request:expr) => {
        $client
            .call($kind, $request, |channel, request| async move {
                $crate::stubs::$service(channel).$method(request).await
            })
            .await
    };
}
use unary;

/// Like `unary`, for a mutation with a request ID.
macro_rules! change {
    ($client:expr, $service:ident, $method:ident, $kind:expr, $request:expr) => {{
        let mut request = $request;
        let id = $crate::calls::with_request_id(&mut request.request_id);
        let kind = $crate::client::Kind { retry: $crate::client::Retry::SameId, ..$kind };
        $crate::calls::unary!($client, $service, $method, kind, request).map_err(|error| error.of_request(id))
    }};
}
use change;

/// A unary call that needs the sandbox's agent.
macro_rules! through_agent {
    ($client:expr, $service:ident, $method:ident, $kind:expr, $request:expr) => {{
        let request = &$request;
        let response = $client.call_agent($kind, |attempt| async move {
            $crate::stubs::$service(attempt.transport()).$method(attempt.request(request.clone())).await
        });
        response.await.map(tonic::Response::into_inner)
    }};
}
use through_agent;
