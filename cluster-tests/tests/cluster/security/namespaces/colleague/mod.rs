//! A user of a private namespace learns and changes nothing of what a colleague owns.

mod routes;

use cluster_tests::{Cluster, Raw};
use sandkeeper_client::v1;
use serde_json::{Value, json};

use super::dynamic::call;
use super::requests::{Effect, Named, Slot, slots, valid};
use super::tenant::{self, Tenant, Values};
use super::{DENIED, head, method, privileged, shape};
use crate::gateway::harness::Gateways;

const NAMESPACE: &str = "victim";
/// The name of the owner's token.
const OWNER: &str = "victim-owner";
/// What belongs to the whole namespace, or to none.
const SHARED: [Named; 8] = [
    Named::Namespace,
    Named::Template,
    Named::TemplatePage,
    Named::Image,
    Named::Blob,
    Named::Secret,
    Named::HeaderRule,
    Named::Agent,
];

/// The texts that reveal something of the owner's.
struct Markers(Vec<String>);

impl Markers {
    #[track_caller]
    fn assert_absent(&self, request: &str, response: &str) {
        for marker in self.0.iter().filter(|marker| !request.contains(*marker)) {
            assert!(!response.contains(marker), "{marker} leaks to {request}: {response}");
        }
    }
}

async fn owners_records(cluster: &Cluster, victim: &Tenant) -> (Vec<v1::Event>, Vec<v1::Sandbox>) {
    let is_owners = |owner: &Option<v1::Owner>| owner.as_ref().is_some_and(|owner| owner.id.ends_with(OWNER));
    let (mut events, mut sandboxes) = victim.records(cluster).await;
    events.retain(|event| is_owners(&event.owner));
    sandboxes.retain(|sandbox| is_owners(&sandbox.owner));
    (events, sandboxes)
}

/// Calls each RPC with each combination of the owner's names, and compares that with names of nothing.
async fn probe_rpcs(raw: &Raw, targets: &[(Values, Values)], markers: &Markers, head: u64) {
    for method in privileged() {
        let reply = call(raw, &method, &[json!({})], head).await;
        assert_eq!(reply.reason(), DENIED, "add {} to this test if users may call it", method.name());
    }
    for (name, effect, _) in valid("absent") {
        let mut slots = slots(&method(name).input());
        slots.retain(|slot| !SHARED.contains(&slot.named));
        let singles = slots.iter().map(|slot| vec![slot]);
        let lookups = slots.iter().filter(|slot| !slot.is_new_name()).collect();
        for chosen in singles.chain([Vec::new(), lookups]) {
            let names_sandbox =
                chosen.iter().any(|slot| matches!(slot.named, Named::Sandbox | Named::SandboxId));
            for (used, unused) in targets.iter().take(if names_sandbox { targets.len() } else { 1 }) {
                let mut replies = Vec::new();
                for values in [used, unused] {
                    let messages = request(name, &chosen, values);
                    let reply = call(raw, &method(name), &messages, head).await;
                    let mut sent = Value::from(messages).to_string();
                    if chosen.iter().any(|slot| slot.named == Named::LogPosition) {
                        sent += &values[&Named::SandboxId];
                    }
                    markers.assert_absent(&format!("{name} {sent}"), &reply.text());
                    replies.push(reply);
                }
                // A namespace has one set of names, so a colleague can tell that one is taken.
                if !chosen.iter().any(|slot| slot.is_new_name()) {
                    assert_eq!(replies[0].reason(), replies[1].reason(), "{name} {chosen:?}: {replies:?}");
                    // What a create returns depends on how far the new sandbox has got.
                    let is_same = shape(&replies[0]) == shape(&replies[1]);
                    assert!(is_same || effect == Effect::Creates, "{name} {chosen:?}: {replies:?}");
                }
            }
        }
    }
}

fn request(name: &str, chosen: &[&Slot], values: &Values) -> Vec<Value> {
    let (.., mut messages) = valid("absent").into_iter().find(|(other, ..)| *other == name).unwrap();
    for slot in chosen {
        slot.set(&mut messages, &values[&slot.named]);
    }
    messages
}

#[tokio::test(flavor = "multi_thread")]
async fn no_rpc_and_no_route_shows_or_changes_what_a_colleague_owns() {
    let cluster = tenant::cluster().await;
    let gateways = Gateways::start(&cluster, 1).await;
    let owner = cluster.create_token(OWNER, v1::Role::User, NAMESPACE).await;
    let colleague = cluster.create_token("colleague", v1::Role::User, NAMESPACE).await;
    let victim = Box::pin(Tenant::owned_by(&cluster.client_with_token(&owner), &cluster, NAMESPACE)).await;
    let targets = victim.values(&cluster).await;
    let http = gateways.http(0);
    let names = routes::Names::of(&cluster, &http.with_token(&owner), &targets[0]).await;
    let mut markers = victim.markers(true);
    markers.retain(|marker| !marker.ends_with(['"', '/']));
    let markers = Markers([markers, names.markers(), vec![OWNER.to_owned()]].concat());
    cluster.wait_identical().await;
    let raw = cluster.api_with_token(cluster.follower().await, &colleague).raw();
    let head = head(&cluster).await;

    // These requests do find the owner's things while the namespace is shared.
    for (name, effect, requests) in valid(NAMESPACE) {
        if effect == Effect::ShowsEnvs && !name.contains("Template") {
            let reply = call(&raw, &method(name), &requests, head).await;
            assert!(reply.text().contains("victim-value"), "{name}: {reply:?}");
        }
    }
    cluster.cli(&format!("namespace set {NAMESPACE} --private")).await;
    cluster.wait_identical().await;
    let before = owners_records(&cluster, &victim).await;
    assert_eq!(before.1.len(), 6);

    Box::pin(routes::probe(&gateways, &colleague, &names, &markers)).await;
    // These come last, because they create sandboxes under names that the owner's have had.
    Box::pin(probe_rpcs(&raw, &targets, &markers, head)).await;
    assert_eq!(owners_records(&cluster, &victim).await, before);

    let own = cluster.api_with_token(0, &owner).raw();
    for (name, _, requests) in valid(NAMESPACE) {
        let reply = call(&own, &method(name), &requests, head).await;
        let is_hidden = ["SANDBOX", "VOLUME", "SNAPSHOT"].map(|kind| format!("{kind}_NOT_FOUND"));
        assert!(
            is_hidden.iter().all(|reason| reply.reason() != Some(reason)),
            "{name} by the owner: {reply:?}"
        );
    }
}
