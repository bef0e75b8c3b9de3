//! The client that creates, updates and deletes the template from which the claiming workers create their sandboxes.

use std::time::Duration;

use rand::RngExt;
use sandkeeper_client::{Client, v1};

use super::caller::{Caller, done};
use crate::chaos::record::Action;

/// The namespace of the template and of the claiming workers.
pub const NAMESPACE: &str = "claims";
/// The name of the template.
pub const TEMPLATE: &str = "base";

/// The pause between two changes, in milliseconds.
const PAUSE: std::ops::Range<u64> = 1_000..6_000;

/// Runs until told to stop, and leaves the template in place.
pub(super) async fn work(mut caller: Caller, pool: &'static str) {
    Box::pin(create(&mut caller, pool)).await;
    while !caller.is_over() {
        let pause = caller.rng.random_range(PAUSE);
        caller.rest(Duration::from_millis(pause)).await;
        if caller.rng.random_bool(0.8) {
            Box::pin(update(&mut caller, pool)).await;
        } else {
            delete(&mut caller).await;
            Box::pin(create(&mut caller, pool)).await;
        }
    }
}

fn target() -> v1::TemplateRef {
    v1::TemplateRef { namespace: NAMESPACE.to_owned(), name: TEMPLATE.to_owned() }
}

fn action(call: &'static str) -> Action {
    Action::Other { call, target: TEMPLATE.to_owned() }
}

/// A specification that differs from the earlier ones.
fn spec(caller: &mut Caller, pool: &str) -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest {
        pool_ref: pool.to_owned(),
        command: vec!["true".to_owned()],
        envs: [("VERSION".to_owned(), caller.rng.random::<u64>().to_string())].into(),
        labels: [("from".to_owned(), TEMPLATE.to_owned())].into(),
        // A claim changes the reservation if the ratio has changed since the instance started.
        resources: Some(v1::Resources { cpu_millis: Some(200), memory_bytes: None }),
        ..Default::default()
    }
}

/// Tries until it succeeds, because a full disk rejects a new template.
async fn create(caller: &mut Caller, pool: &str) {
    loop {
        let request = v1::CreateTemplateRequest {
            request_id: caller.request_id("c-"),
            r#ref: Some(target()),
            spec: Some(spec(caller, pool)),
            warm_min: 4,
            warm_max: 16,
        };
        let call = |client: Client| {
            let request = request.clone();
            async move { client.create_template(request).await.map(|answer| done(answer.header)) }
        };
        if Box::pin(caller.until_known(action("create template"), call)).await.is_ok() || caller.is_over() {
            return;
        }
        caller.rest(Duration::from_millis(PAUSE.start)).await;
    }
}

async fn update(caller: &mut Caller, pool: &str) {
    let request = v1::UpdateTemplateRequest {
        request_id: caller.request_id("c-"),
        r#ref: Some(target()),
        update_mask: Some(prost_types::FieldMask { paths: vec!["spec".to_owned()] }),
        spec: Some(spec(caller, pool)),
        ..Default::default()
    };
    let call = |client: Client| {
        let request = request.clone();
        async move { client.update_template(request).await.map(|answer| done(answer.header)) }
    };
    Box::pin(caller.until_known(action("update template"), call)).await;
}

async fn delete(caller: &mut Caller) {
    let request = v1::DeleteTemplateRequest { request_id: caller.request_id("c-"), r#ref: Some(target()) };
    let call = |client: Client| {
        let request = request.clone();
        async move { client.delete_template(request).await.map(|answer| done(answer.header)) }
    };
    caller.until_known(action("delete template"), call).await;
}
