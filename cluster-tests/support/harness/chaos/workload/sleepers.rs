//! Clients that save, resume and resize containers at random, and others whose sandboxes idle and expire.

use std::time::Duration;

use rand::RngExt;
use sandkeeper_client::{Client, v1};

use super::caller::{Caller, create, sandbox};
use crate::chaos::record::{Action, Outcome};
use crate::{by_id, shell};

/// The number of calls about one sandbox, after which the client replaces it.
const CALLS: i64 = 30;
/// The time between two calls, in milliseconds.
const PAUSE: std::ops::Range<u64> = 20..500;

#[derive(Clone, Copy)]
pub(super) enum Call {
    Suspend,
    Resume,
    Resize(v1::Resources),
    Stop,
    Start,
    /// Changes nothing, but gets the record.
    Touch,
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

/// Like [`work`], for sandboxes that are mostly left alone. The oracle checks their expiry times in every response.
pub(super) async fn idle(mut caller: Caller, pool: &'static str) {
    while !caller.is_over() {
        let request = idle_request(&mut caller, pool);
        pause(&mut caller).await;
        let Outcome::Created { sandbox, .. } = Box::pin(create(&mut caller, request)).await else { continue };
        for _ in 0..3 * CALLS {
            pause(&mut caller).await;
            let call = match caller.rng.random_range(0..80) {
                _ if caller.is_over() => break,
                0 => Call::Suspend,
                1 => Call::Stop,
                2..5 => Call::Resume,
                5..8 => Call::Start,
                _ => Call::Touch,
            };
            Box::pin(change(&mut caller, &sandbox.sandbox_id, call)).await;
        }
        Box::pin(change(&mut caller, &sandbox.sandbox_id, Call::Terminate)).await;
    }
}

fn idle_request(caller: &mut Caller, pool: &str) -> v1::CreateSandboxRequest {
    let request_id = caller.request_id("c-");
    let rng = &mut caller.rng;
    let on_idle = if rng.random_bool(0.75) { v1::IdleAction::Suspend } else { v1::IdleAction::Stop };
    let on_expiry = if rng.random() { v1::ExpiryAction::Suspend } else { v1::ExpiryAction::Stop };
    let mut seconds = |most| Some(prost_types::Duration { seconds: rng.random_range(1..=most), nanos: 0 });
    let options = v1::SandboxOptions {
        on_expiry: on_expiry.into(),
        paused_retention: seconds(20),
        resume_ttl: seconds(30),
        ..Default::default()
    };
    v1::CreateSandboxRequest {
        request_id: request_id.clone(),
        namespace: "idlers".to_owned(),
        pool_ref: pool.to_owned(),
        expiry: seconds(40).map(v1::create_sandbox_request::Expiry::Ttl),
        idle: Some(v1::IdlePolicy { timeout: seconds(3), action: on_idle.into() }),
        options: Some(Box::new(options)),
        ..shell(&request_id, "sleep 3600")
    }
}

pub(super) async fn pause(caller: &mut Caller) {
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

pub(super) async fn change(caller: &mut Caller, id: &str, call: Call) {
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
            Call::Stop => {
                let request = v1::StopSandboxRequest { request_id, r#ref, ..Default::default() };
                client.stop(request).await.map(|response| sandbox(response.header, response.sandbox))
            }
            Call::Start => {
                let request = v1::StartSandboxRequest { request_id, r#ref, ..Default::default() };
                client.start(request).await.map(|response| sandbox(response.header, response.sandbox))
            }
            Call::Touch => {
                let update_mask = Some(prost_types::FieldMask { paths: vec!["labels".to_owned()] });
                let request =
                    v1::UpdateSandboxRequest { request_id, r#ref, update_mask, ..Default::default() };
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
        Call::Stop => "stop",
        Call::Start => "start",
        Call::Touch => "update",
        Call::Terminate => "terminate",
    };
    caller.until_known(Action::Change { call: name, sandbox_id: id.to_owned() }, send).await;
}
