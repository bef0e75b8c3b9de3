//! Clients that save, resume and resize containers at random.

use std::time::Duration;

use rand::RngExt;
use sandkeeper_client::{Client, v1};

use super::caller::{Caller, create, sandbox};
use crate::by_id;
use crate::chaos::record::{Action, Outcome};

/// The number of calls about one sandbox, after which the client replaces it.
const CALLS: i64 = 30;
/// The time between two calls, in milliseconds.
const PAUSE: std::ops::Range<u64> = 20..500;

#[derive(Clone, Copy)]
enum Call {
    Suspend,
    Resume,
    Resize(v1::Resources),
    Terminate,
}

/// Works until the work ends, and leaves no sandbox. The pool must have simulated agents.
pub(super) async fn work(mut caller: Caller, pool: &'static str) {
    while !caller.is_over() {
        let request = request(&mut caller, pool);
        let Outcome::Created { sandbox, .. } = Box::pin(create(&mut caller, request)).await else {
            pause(&mut caller).await;
            continue;
        };
        for number in 2..CALLS {
            pause(&mut caller).await;
            let call = match caller.rng.random_range(0..5) {
                _ if caller.is_over() => break,
                0 => Call::Suspend,
                1 | 2 => Call::Resume,
                // The memory only grows, because a simulated agent cannot tell how much is in use.
                _ => Call::Resize(size(&mut caller, number)),
            };
            Box::pin(change(&mut caller, &sandbox.sandbox_id, call)).await;
        }
        Box::pin(change(&mut caller, &sandbox.sandbox_id, Call::Terminate)).await;
    }
}

async fn pause(caller: &mut Caller) {
    let pause = caller.rng.random_range(PAUSE);
    caller.rest(Duration::from_millis(pause)).await;
}

fn size(caller: &mut Caller, mebibytes: i64) -> v1::Resources {
    v1::Resources { cpu_millis: Some(caller.rng.random_range(1..1_500)), memory_bytes: Some(mebibytes << 20) }
}

fn request(caller: &mut Caller, pool: &str) -> v1::CreateSandboxRequest {
    let request_id = caller.request_id("c-");
    v1::CreateSandboxRequest {
        name: request_id.clone(),
        request_id,
        namespace: "sleepers".to_owned(),
        pool_ref: pool.to_owned(),
        image: "localhost:1/sleeper".to_owned(),
        resources: Some(size(caller, 1)),
        options: Some(Box::new(v1::SandboxOptions { save_memory: true, ..Default::default() })),
        ..Default::default()
    }
}

async fn change(caller: &mut Caller, id: &str, call: Call) {
    let request_id = caller.request_id("c-");
    let send = async |client: Client| {
        let (request_id, r#ref) = (request_id.clone(), Some(by_id(id)));
        match call {
            Call::Suspend => {
                let request = v1::SuspendSandboxRequest { request_id, r#ref, ..Default::default() };
                client.suspend(request).await.map(|response| sandbox(response.header, response.sandbox))
            }
            Call::Resume => {
                let request = v1::ResumeSandboxRequest { request_id, r#ref, ..Default::default() };
                client.resume(request).await.map(|response| sandbox(response.header, response.sandbox))
            }
            Call::Resize(size) => {
                let request = v1::UpdateSandboxRequest {
                    request_id,
                    r#ref,
                    update_mask: Some(prost_types::FieldMask { paths: vec!["resources".to_owned()] }),
                    resources: Some(size),
                    ..Default::default()
                };
                client.update(request).await.map(|response| sandbox(response.header, response.sandbox))
            }
            Call::Terminate => {
                let request = v1::TerminateSandboxRequest { request_id, r#ref, ..Default::default() };
                client.terminate(request).await.map(|response| sandbox(response.header, response.sandbox))
            }
        }
    };
    let name = match call {
        Call::Suspend => "suspend",
        Call::Resume => "resume",
        Call::Resize(_) => "resize",
        Call::Terminate => "terminate",
    };
    caller.until_known(Action::Change { call: name, sandbox_id: id.to_owned() }, send).await;
}
