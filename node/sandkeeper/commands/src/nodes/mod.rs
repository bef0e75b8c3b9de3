//! Queries each control node separately, and checks which node responded.

mod probe;
pub mod problem;
mod survey;

use std::time::Duration;

use futures::future::join_all;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::json::Shown;
use sandkeeper_client::{Client, ClientError, v1};
use serde::Serialize;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

pub use self::probe::{Given, Responder, reason};
pub use self::survey::{NodeError, NodeResponse, Survey};

/// A balancer may send each call to another node, so a call is repeated up to this many times to reach the right one.
const BALANCER_TRIES: usize = 10;

/// A response that names the node that sent it.
pub trait Attributed {
    fn header(&self) -> Option<&v1::ResponseHeader>;
}

macro_rules! attributed {
    ($($message:ident),*) => {
        $(impl Attributed for v1::$message {
            fn header(&self) -> Option<&v1::ResponseHeader> {
                self.header.as_ref()
            }
        })*
    };
}

attributed!(GetCapacityResponse, GetStatusResponse, ListMembersResponse);

/// Calls the reachable nodes concurrently, and returns the responses in the order of `nodes`. Once one node has
/// responded, the others get `timeout` more.
pub async fn ask<T: Attributed>(
    nodes: &[NodeResponse<Responder>],
    timeout: Duration,
    call: impl AsyncFn(&Client) -> Result<T, ClientError>,
) -> Vec<NodeResponse<T>> {
    let first_response = CancellationToken::new();
    let ask_one = async |node: &NodeResponse<Responder>| {
        let too_late = async {
            first_response.cancelled().await;
            sleep(timeout).await;
        };
        let result = match &node.result {
            Ok(node) => tokio::select! {
                result = call_node(node, &call) => result.inspect(|_| first_response.cancel()),
                () = too_late => Err(NodeError(probe::no_response(timeout))),
            },
            Err(why) => Err(why.clone()),
        };
        NodeResponse { server: node.server.clone(), name: node.name.clone(), result }
    };
    join_all(nodes.iter().map(ask_one)).await
}

/// Returns the response of `node` itself.
async fn call_node<T: Attributed>(
    node: &Responder,
    call: &impl AsyncFn(&Client) -> Result<T, ClientError>,
) -> Result<T, NodeError> {
    let mut responder = String::new();
    for _ in 0..BALANCER_TRIES {
        let response = call(&node.client).await.map_err(|error| NodeError(reason(&error)))?;
        responder = response.header().map_or_default(|header| header.node.clone());
        if responder == node.name() {
            return Ok(response);
        }
    }
    Err(NodeError(format!("{responder} responded instead")))
}

/// The JSON form of a response.
#[derive(Debug, Serialize)]
pub struct ShownResponse {
    node: String,
    server: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    answer: Option<Shown>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// The JSON form of the responses. Each has either an `answer` or an `error`.
pub fn shown<M: prost::Name>(responses: &[NodeResponse<M>]) -> Result<Vec<ShownResponse>, CliError> {
    let show = |response: &NodeResponse<M>| {
        let answer = response.result.as_ref().ok().map(Shown::new).transpose()?;
        let error = response.result.as_ref().err().map(NodeError::to_string);
        Ok(ShownResponse { node: response.name.clone(), server: response.server.clone(), answer, error })
    };
    responses.iter().map(show).collect()
}
