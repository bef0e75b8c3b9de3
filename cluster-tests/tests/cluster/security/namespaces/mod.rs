//! A principal of one namespace learns and changes nothing of another, through any RPC.

mod colleague;
mod dynamic;
mod requests;
mod tenant;

use cluster_tests::{Cluster, Raw};
use futures::{StreamExt, stream};
use prost_reflect::MethodDescriptor;
use sandkeeper_client::v1;
use serde_json::{Value, json};

use self::dynamic::{POOL, Reply, call};
use self::requests::{Effect, Named, Slot, slots, valid};
use self::tenant::{Tenant, Values};

const DENIED: Option<&str> = Some("PERMISSION_DENIED");
/// Calls at once. A watch without events takes a second to reach its bookmark.
const CONCURRENT: usize = 40;

/// Every RPC of the public API.
fn methods() -> Vec<MethodDescriptor> {
    let public = POOL.services().filter(|service| service.package_name() == "sandkeeper.v1");
    public.flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
}

fn method(name: &str) -> MethodDescriptor {
    methods().into_iter().find(|method| method.name() == name).unwrap()
}

/// The RPCs that no user may call.
fn privileged() -> Vec<MethodDescriptor> {
    let allowed = valid("");
    methods().into_iter().filter(|method| allowed.iter().all(|(name, ..)| *name != method.name())).collect()
}

async fn head(cluster: &Cluster) -> u64 {
    cluster.client().capacity(v1::ReadOptions::default()).await.unwrap().revision
}

/// A reply without the words that differ between equal calls: the echo of a name, and all ids, times and revisions.
fn shape(reply: &Reply) -> String {
    let text = reply.text().replace("victim", "unused");
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    words
        .filter(|word| !word.is_empty() && !word.contains(|c: char| c.is_ascii_digit()))
        .collect::<Vec<_>>()
        .join(" ")
}

/// Calls one RPC with every combination of the victim's values.
struct Probe<'a> {
    raw: &'a Raw,
    own: &'a str,
    victim: &'a Tenant,
    method: MethodDescriptor,
    effect: Effect,
    head: u64,
}

impl Probe<'_> {
    async fn run(&self, targets: &[(Values, Values)]) {
        let (namespaces, others): (Vec<_>, Vec<_>) =
            slots(&self.method.input()).into_iter().partition(|slot| slot.named == Named::Namespace);
        let has_ids = others.iter().any(|slot| slot.named == Named::SandboxId);
        let mut cases = Vec::new();
        for target in targets.iter().take(if has_ids { targets.len() } else { 1 }) {
            // A gateway becomes a user before any handler runs, so single fields suffice for it.
            let is_wanted = |subset: &usize| self.own != "zone" || subset.count_ones() <= 1;
            for subset in (0..1_usize << others.len()).filter(is_wanted) {
                let chosen = others.iter().enumerate().filter(|(index, _)| subset >> index & 1 == 1);
                let chosen: Vec<_> = chosen.map(|(_, slot)| slot).collect();
                // A job checks its blobs last, and each on its own.
                let has_blob = chosen.iter().any(|slot| slot.named == Named::Blob);
                if has_blob && chosen.len() > 1 && self.method.name() == "SubmitJob" {
                    continue;
                }
                // A create fails at an unknown template before it looks at its other fields.
                let has_template = chosen.iter().any(|slot| slot.named == Named::Template);
                if chosen.len() == 1 || !has_template || !self.method.name().contains("Sandbox") {
                    cases.push((target, chosen));
                }
            }
        }
        // A create affects the next one with the same name, so the victim's and the unused ones must stay in step.
        let concurrent = if self.effect == Effect::Creates { 1 } else { CONCURRENT };
        let check = async |(target, chosen): &(&(Values, Values), Vec<&Slot>)| {
            self.check(&namespaces, chosen, target).await
        };
        stream::iter(&cases).for_each_concurrent(concurrent, check).await;
    }

    async fn check(&self, namespaces: &[Slot], chosen: &[&Slot], (used, unused): &(Values, Values)) {
        let name = self.method.name();
        // Naming the own namespace equals naming none, and a denial ignores the rest. Single fields suffice to show it.
        let is_single = chosen.len() <= 1;
        for namespace in [""].into_iter().chain(is_single.then_some(self.own)) {
            let (request, reply) = self.call(namespaces, namespace, chosen, used).await;
            let (_, expected) = self.call(namespaces, namespace, chosen, unused).await;
            assert_ne!(reply.reason(), DENIED, "{name} {request}: {reply:?}");
            assert_eq!(reply.reason(), expected.reason(), "{name} {request}: {reply:?}, {expected:?}");
            // What a create returns depends on how far the new sandbox has got.
            if self.effect != Effect::Creates {
                assert_eq!(shape(&reply), shape(&expected), "{name} {request}");
            }
        }
        for slot in namespaces {
            let slot = std::slice::from_ref(slot);
            let (request, reply) = self.call(slot, self.victim.namespace, chosen, used).await;
            // A stream can fail at `open`, before the create that names the namespace is read.
            assert!(
                reply.reason() == DENIED || reply.reason() == Some("STREAM_CLIENT_EXISTS"),
                "{name} {request}: {reply:?}"
            );
            if is_single {
                let (_, expected) = self.call(slot, "unused", chosen, unused).await;
                assert_eq!(shape(&reply), shape(&expected), "{name} {request}");
            }
        }
    }

    /// Asserts that the reply has no marker that the request lacks. Fields that are not chosen name nothing.
    async fn call(
        &self,
        namespaces: &[Slot],
        namespace: &str,
        chosen: &[&Slot],
        values: &Values,
    ) -> (String, Reply) {
        let (.., mut messages) =
            valid("absent").into_iter().find(|(name, ..)| *name == self.method.name()).unwrap();
        for slot in namespaces {
            slot.set(&mut messages, namespace);
        }
        for slot in chosen {
            slot.set(&mut messages, &values[&slot.named]);
        }
        let reply = call(self.raw, &self.method, &messages, self.head).await;
        let (mut request, text) = (Value::from(messages).to_string(), reply.text());
        if chosen.iter().any(|slot| slot.named == Named::LogPosition) {
            request += &values[&Named::SandboxId];
        }
        for marker in self.victim.markers(self.effect != Effect::Creates) {
            assert!(
                request.contains(&marker) || !text.contains(&marker),
                "{marker} leaks to {request}: {text}"
            );
        }
        (request, reply)
    }
}

/// Tries everything against the victim as a user of the namespace `own`, and then uses that namespace.
async fn probe_all(cluster: &Cluster, raw: &Raw, own: &'static str, victim: &Tenant) {
    Box::pin(Tenant::create(cluster, own)).await;
    let (targets, head) = (victim.values(cluster).await, head(cluster).await);
    for method in privileged() {
        let reply = call(raw, &method, &[json!({})], head).await;
        assert_eq!(
            reply.reason(),
            DENIED,
            "add {} to this test if users may call it: {reply:?}",
            method.name()
        );
    }
    for (name, effect, _) in valid(own) {
        Probe { raw, own, victim, method: method(name), effect, head }.run(&targets).await;
    }
    for (name, effect, requests) in valid(own) {
        let reply = call(raw, &method(name), &requests, head).await;
        let expected = match name {
            // The sandbox has no ports, which only its agent checks.
            "ForwardPort" => Some("DENIED_IN_SANDBOX"),
            "GetJob" | "DeleteJob" => Some("JOB_NOT_FOUND"),
            "SignIn" => Some("UNAUTHENTICATED"),
            "GetBuild" | "ReadBuildLog" | "CancelBuild" => Some("BUILD_NOT_FOUND"),
            "StartBuild" => Some("NO_CAPACITY"),
            // The snapshot was taken from another volume.
            "RevertVolume" => Some("FAILED_PRECONDITION"),
            "RemoveSshKey" => Some("SSH_KEY_NOT_FOUND"),
            "PollWatcher" | "RemoveWatcher" => Some("NOT_FOUND_IN_SANDBOX"),
            _ => None,
        };
        assert_eq!(reply.reason(), expected, "{name} in the own namespace: {reply:?}");
        assert!(
            effect != Effect::ShowsEnvs || reply.text().contains(&format!("{own}-value")),
            "{name}: {reply:?}"
        );
    }
    let status = raw.cluster().get_status(v1::GetStatusRequest {}).await.unwrap().into_inner();
    assert!(
        status.cluster_version > 0 && status.members.is_empty() && status.state_digest.is_empty(),
        "{status:?}"
    );
    assert_eq!((status.agents_connected, status.applied_index), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn users_and_gateways_learn_and_change_nothing_of_another_namespace() {
    let cluster = tenant::cluster().await;
    let victim = Box::pin(Tenant::create(&cluster, "victim")).await;
    let before = victim.records(&cluster).await;
    // The user's commands are forwarded, and the gateway's are not.
    let (follower, leader) = (cluster.follower().await, cluster.wait_leader().await);
    let user = cluster.create_token("user", v1::Role::User, "own").await;
    let user = cluster.api_with_token(follower, &user).raw();
    let gateway = cluster.create_token("gateway", v1::Role::Gateway, "").await;
    let gateway = cluster.api_with_token(leader, &gateway).raw();
    let gateway =
        gateway.with_metadata("sandkeeper-acting-namespace", "zone").with_metadata("sandkeeper-actor", "ssh");
    let foreign = json!({"name": "box", "template": "victim-base", "template_namespace": "victim"});
    assert_eq!(call(&user, &method("CreateSandbox"), &[foreign], 0).await.reason(), DENIED);
    tokio::join!(probe_all(&cluster, &user, "own", &victim), probe_all(&cluster, &gateway, "zone", &victim));
    assert_eq!(victim.records(&cluster).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn viewers_see_no_environment_value_and_change_nothing() {
    let cluster = tenant::cluster().await;
    let victim = Box::pin(Tenant::create(&cluster, "victim")).await;
    Box::pin(victim.claim(&cluster)).await;
    let (before, head) = (victim.records(&cluster).await, head(&cluster).await);
    // This leaves the encoded events, with their values, where watchers share them.
    let shared = call(&cluster.raw(0), &method("WatchEvents"), &[json!({"from_revision": 1})], head).await;
    assert!(shared.text().contains("victim-value") && shared.text().contains("SANDBOX_CLAIMED"));
    for (name, namespace) in [("all", ""), ("one", "victim")] {
        let token = cluster.create_token(name, v1::Role::Viewer, namespace).await;
        cluster.wait_identical().await;
        let raw = cluster.api_with_token(0, &token).raw();
        for (name, effect, mut requests) in valid("victim") {
            let method = method(name);
            for slot in slots(&method.input()).iter().filter(|slot| slot.named == Named::Namespace) {
                slot.set(&mut requests, "victim");
            }
            let reply = call(&raw, &method, &requests, head).await;
            let reads = matches!(effect, Effect::Reads | Effect::ShowsEnvs);
            let expected = match name {
                "GetBuild" => Some("BUILD_NOT_FOUND"),
                "SignIn" => Some("UNAUTHENTICATED"),
                _ => DENIED.filter(|_| !reads),
            };
            assert_eq!(reply.reason(), expected, "{name}: {reply:?}");
            assert!(!reply.text().contains("victim-value"), "{name}: {reply:?}");
            assert_eq!(
                reply.text().contains("envsRedacted"),
                effect == Effect::ShowsEnvs,
                "{name}: {reply:?}"
            );
        }
        for method in privileged() {
            let reply = call(&raw, &method, &[json!({})], head).await;
            let reads = namespace.is_empty()
                && ["Get", "List", "Verify"].iter().any(|verb| method.name().starts_with(verb));
            assert!(reads || reply.reason() == DENIED, "{}: {reply:?}", method.name());
            assert!(!reply.text().contains("victim-value"), "{}: {reply:?}", method.name());
        }

        // After a change, only the first node has the view for the second page.
        let request = v1::ListSandboxesRequest { page_size: 1, ..Default::default() };
        let first = raw.sandboxes().list_sandboxes(request.clone()).await.unwrap().into_inner();
        cluster.create_token(&format!("after-{name}"), v1::Role::Viewer, "").await;
        cluster.wait_identical().await;
        let request = v1::ListSandboxesRequest { page_token: first.next_page_token, ..request };
        let second = cluster.client_with_token_of(&[1], &token).list(request).await.unwrap();
        assert_eq!(second.header.unwrap().node, cluster.nodes[0].name);
        assert!(second.sandboxes[0].envs_redacted && second.sandboxes[0].envs["A"].is_empty());

        let printed = cluster.cli_with_token(&token, "get victim-job -n victim -o yaml").await;
        let file = cluster.folder().join("printed.yaml");
        std::fs::write(&file, printed).unwrap();
        let ended = cluster.try_cli(&format!("create --batch {}", file.display())).await;
        assert!(ended.code == Some(2) && ended.stderr.contains("printed for a viewer"), "{ended:?}");
    }
    assert_eq!(victim.records(&cluster).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shortage_does_not_describe_other_namespaces() {
    let cluster = tenant::cluster().await;
    let create = |namespace: &str, name: &str, wait_for_capacity| v1::CreateSandboxRequest {
        namespace: namespace.into(),
        name: name.into(),
        image: "image".into(),
        exposed_ports: vec![8080],
        wait_for_capacity,
        ..Default::default()
    };
    let user = cluster.client_with_token(&cluster.create_token("user", v1::Role::User, "own").await);
    for name in ["runs", "first", "second"] {
        cluster.client().create(create("victim", name, true)).await.unwrap();
    }
    let seen_by = async |client: &sandkeeper_client::Client, name: &str| {
        let rejected = client.create(create("own", name, false)).await.unwrap_err();
        assert_eq!(rejected.reason(), Some("NO_CAPACITY"));
        let pending = client.create(create("own", name, true)).await.unwrap().sandbox.unwrap();
        let explained = client.explain(cluster_tests::by_id(&pending.sandbox_id)).await.unwrap();
        format!("{rejected} {explained:?}")
    };
    let (by_user, by_admin) = (seen_by(&user, "a").await, seen_by(&cluster.client(), "b").await);
    for text in ["victim/runs", "queued behind", "already waiting", "of the same shape"] {
        assert!(by_admin.contains(text), "{text}: {by_admin}");
        assert!(!by_user.contains(text), "{text}: {by_user}");
    }
}
