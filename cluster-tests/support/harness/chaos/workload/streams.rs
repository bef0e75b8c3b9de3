//! A client that creates sandboxes over streams, and terminates them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_client::{CreateStream, v1};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::ROOMY;
use super::caller::{Stage, created, outcome_of};
use crate::chaos::oracle::Oracle;
use crate::chaos::record::{Action, Operation, Outcome};
use crate::{Api, by_id};

/// Creates in flight.
const AT_ONCE: usize = 8;
/// Rounds of creates per stream. A client opens one stream after another.
const ROUNDS: usize = 20;
/// Between two rounds.
const PAUSE: Duration = Duration::from_millis(200);
/// The deadline of a create, across all nodes.
const DEADLINE: Duration = Duration::from_secs(15);
/// The TTL removes sandboxes whose create had an unknown outcome.
const TTL_SECONDS: i64 = 20;

/// Runs until told to stop. The extra pause counts once for each create.
pub(super) async fn work(
    apis: Vec<Api>,
    namespace: String,
    oracle: Arc<Oracle>,
    mut stage: watch::Receiver<Stage>,
    extra_pause: Duration,
) {
    let client = Api::client(&apis, DEADLINE);
    let mut number = 0;
    while *stage.borrow() == Stage::Work {
        let mut stream = client.create_stream(&namespace);
        for _ in 0..ROUNDS {
            if *stage.borrow() != Stage::Work {
                return;
            }
            let Some(made) = round(&mut stream, &namespace, &mut number, &oracle).await else {
                sleep(PAUSE).await;
                break;
            };
            for id in made {
                let request = v1::TerminateSandboxRequest {
                    r#ref: Some(by_id(&id)),
                    ..v1::TerminateSandboxRequest::default()
                };
                // If this fails, the TTL removes it.
                let _ = client.terminate(request).await;
            }
            let _ = timeout(PAUSE + extra_pause * AT_ONCE as u32, stage.changed()).await;
        }
    }
}

/// Sends some creates, waits for all responses, and returns what they created. `None` if the stream ended.
async fn round(
    stream: &mut CreateStream,
    namespace: &str,
    number: &mut u64,
    oracle: &Oracle,
) -> Option<Vec<String>> {
    let mut open = HashMap::new();
    for _ in 0..AT_ONCE {
        *number += 1;
        let name = format!("s{number}");
        let ttl =
            v1::create_sandbox_request::Expiry::Ttl(prost_types::Duration { seconds: TTL_SECONDS, nanos: 0 });
        let create = v1::CreateSandboxRequest {
            name: name.clone(),
            pool_ref: ROOMY.to_owned(),
            command: vec!["true".to_owned()],
            expiry: Some(ttl),
            ..v1::CreateSandboxRequest::default()
        };
        let (began, floor) = (oracle.now(), oracle.floor());
        open.insert(stream.send(create).await?, (name, began, floor));
    }
    let mut made = Vec::new();
    while !open.is_empty() {
        let answer = stream.next().await?.ok()?;
        let Some((name, began, floor)) = open.remove(&answer.sequence) else { continue };
        let outcome = match answer.result {
            Ok(answer) => created(answer),
            Err(error) => outcome_of(&error),
        };
        if let Outcome::Created { sandbox, .. } = &outcome {
            made.push(sandbox.sandbox_id.clone());
        }
        let action = Action::Create { namespace: namespace.to_owned(), name, request_id: String::new() };
        let client = "stream".to_owned();
        oracle.note(Operation { client, node: 0, action, began, ended: oracle.now(), floor, outcome });
    }
    Some(made)
}
