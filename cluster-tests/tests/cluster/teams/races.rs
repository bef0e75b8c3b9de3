//! Creates, claims, builds and forks race through all replicas against one quota.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cluster_tests::{Cluster, ClusterOptions, LONG, Security, run_to_end};
use futures::future::join_all;
use sandkeeper_client::v1::{self, EventType};
use test_containerd::Archive;
use test_networks::alone;

use super::command_line::wait_warm;
use crate::builds::harness::{BASE, context, import, options, start};

const QUOTA: &str = "--sandboxes 7 --cpu 4 --memory 1024MiB --storage 288MiB \
    --default-cpu 0.5 --default-memory 128MiB --default-disk 32MiB \
    --max-cpu 1 --max-memory 256MiB --max-disk 64MiB --max-ttl 1h";

/// Sandboxes, thousandths of a CPU, bytes of memory and bytes of disk.
type Amounts = [u64; 4];
const TOTALS: Amounts = [7, 4000, 1024 << 20, 288 << 20];
const CEILINGS: Amounts = [1, 1000, 256 << 20, 64 << 20];
/// The end of a lifetime is rounded up to a whole second.
const MAX_LIFETIME_NANOS: i64 = 3601 * 1_000_000_000;

/// For each kind of request: its command, flags within the ceilings, and flags beyond one.
const KINDS: [(&str, &[&str], &[&str]); 5] = [
    (
        "create NAME --mode strong --image IMAGE FLAGS -- sleep 600",
        &["--cpu 1", "--memory 256MiB", "--disk 64MiB"],
        &["--cpu 1.001", "--memory 257MiB", "--disk 65MiB"],
    ),
    ("create NAME --template own FLAGS", &[""], &["--ttl 61m"]),
    ("create NAME --template platform/FLAGS", &["small"], &["large", "small --ttl 61m"]),
    ("image build DIR --no-cache -t NAME FLAGS", &["", "--cpu 1"], &["--memory 257MiB"]),
    ("fork source NAME --from-last-checkpoint --wait FLAGS", &[""], &["--ttl 61m"]),
];

#[test]
#[ignore = "needs root, crun, busybox and loop devices"]
fn racing_creates_claims_builds_and_forks_exceed_no_ceiling_and_no_total() {
    alone(async || {
        let cluster = start(ClusterOptions { slots: 32, security: Security::Open, ..options(3, 1) }).await;
        import(&cluster, "platform", &Archive::busybox().named(BASE)).await;
        cluster.cli(&format!("quota set {QUOTA}")).await;
        for (name, memory) in [("small", "128MiB"), ("large", "257MiB")] {
            let flags = format!("--image {BASE} --cpu 0.5 --memory {memory} --disk 32MiB --warm-min 2");
            cluster.cli(&format!("template create {name} -n platform {flags} -- exec sleep 600")).await;
            cluster.cli(&format!("template share platform/{name}")).await;
        }
        cluster.cli(&format!("template create own --image {BASE} --warm-min 1 -- exec sleep 600")).await;
        cluster.cli(&format!("create source --image {BASE} --mode strong -- exec sleep 600")).await;
        cluster.cli("volume checkpoint source.disk").await;
        for template in ["own", "platform/small", "platform/large"] {
            wait_warm(&cluster, template).await;
        }

        let admitted = race(&cluster).await;
        let mut events = Vec::new();
        // The disk of a shared template's instance is created in the template's namespace.
        for namespace in ["default", "platform"] {
            let filter = Some(v1::EventFilter { namespace: namespace.to_owned(), ..Default::default() });
            let request = v1::ListEventsRequest { filter, limit: 5000, ..Default::default() };
            let history = cluster.client().events(request).await.unwrap();
            assert!(!history.truncated);
            events.extend(history.events);
        }
        assert!(check(&events) > admitted, "the history lacks sandboxes");
        let claims = events.iter().filter(|event| event.r#type() == EventType::SandboxClaimed);
        let claimed: BTreeSet<_> =
            claims.map(|event| event.sandbox.as_ref().unwrap().template.as_str()).collect();
        assert_eq!(claimed, BTreeSet::from(["own", "platform/small"]));
        cluster.wait_identical().await;
    });
}

/// Repeats each kind through each node, until each has had every outcome three times. Returns how many were admitted.
async fn race(cluster: &Cluster) -> usize {
    const ADMITTED: usize = 0;
    const OVER_A_TOTAL: usize = 1;
    const OVER_A_CEILING: usize = 2;
    let token = cluster.create_token("ada", v1::Role::User, "default").await;
    let dir = context(cluster, &format!("FROM {BASE}\nRUN echo built >/built"), &[]).display().to_string();
    // This uploads the context, so that the racing builds need not.
    cluster.cli(&format!("image build {dir} -t first")).await;
    // A build waits for its quota, so it need not be rejected for a total.
    let excused = KINDS.map(|(command, ..)| if command.starts_with("image") { [0, 3, 0] } else { [0; 3] });
    let (outcomes, began) = (RefCell::new(excused), Instant::now());
    let worker = async |kind: usize, node: usize| {
        let (command, within, beyond) = KINDS[kind];
        let connection = ["--servers", &cluster.nodes[node].api, "--token", &token, "--deadline=50s"];
        let mut attempt = node;
        while outcomes.borrow().as_flattened().iter().any(|count| *count < 3) {
            assert!(began.elapsed() < 5 * LONG, "outcomes are missing: {outcomes:?}");
            attempt += 1;
            let (name, is_too_large) = (format!("k{kind}-n{node}-{attempt}"), attempt.is_multiple_of(3));
            let flags = if is_too_large { beyond } else { within };
            let line = command.replace("FLAGS", flags[node % flags.len()]).replace("NAME", &name);
            let line = line.replace("IMAGE", BASE).replace("DIR", &dir);
            let ended = Box::pin(run_to_end(connection.into_iter().chain(line.split_whitespace()))).await;
            let outcome = match (ended.code, ended.stderr.contains("QUOTA_EXCEEDED"), is_too_large) {
                (Some(0), _, false) => ADMITTED,
                (Some(1), true, false) => OVER_A_TOTAL,
                (Some(1), true, true) => OVER_A_CEILING,
                _ => panic!("{line}: {ended:#?}"),
            };
            outcomes.borrow_mut()[kind][outcome] += 1;
            if outcome == ADMITTED && !command.starts_with("image") {
                cluster.cli(&format!("terminate {name}")).await;
            }
            // A kind that is done keeps competing, but leaves CPU time and quota to the slower ones.
            if outcomes.borrow()[kind].iter().all(|count| *count >= 3) {
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
        }
    };
    join_all((0..3 * KINDS.len()).map(|index| worker(index / 3, index % 3))).await;
    outcomes.take().iter().map(|counts| counts[ADMITTED]).sum()
}

/// Checks each sandbox of the namespace, and the totals after each event. Returns the number of sandboxes.
fn check(events: &[v1::Event]) -> usize {
    let fits =
        |amounts: Amounts, limits: Amounts| amounts.iter().zip(limits).all(|(one, limit)| *one <= limit);
    let created = events.iter().filter(|event| event.r#type() == EventType::VolumeCreated);
    let disks: BTreeMap<_, _> = created
        .filter_map(|event| event.volume.as_ref())
        .map(|disk| (&disk.volume_id, disk.size_bytes))
        .collect();
    let (mut held, mut seen) = (BTreeMap::<_, Amounts>::new(), BTreeSet::new());
    let mut waiting = BTreeMap::<_, Amounts>::new();
    for event in events.iter().filter(|event| event.namespace == "default") {
        let id = &event.sandbox_id;
        match event.r#type() {
            EventType::SandboxCreated | EventType::SandboxClaimed => {
                let sandbox = event.sandbox.as_ref().unwrap();
                let resources = sandbox.resources.unwrap_or_default();
                let limit = |amount: Option<i64>| amount.map_or(u64::MAX, i64::unsigned_abs);
                // A build has no disk: its steps write layers.
                let without_disk = if event.name.starts_with("build-") { 0 } else { u64::MAX };
                let disk = sandbox.volumes.first().map_or(without_disk, |mount| disks[&mount.volume_id]);
                let amounts = [1, limit(resources.cpu_millis), limit(resources.memory_bytes), disk];
                assert!(fits(amounts, CEILINGS), "{amounts:?} in {event:?}");
                let expires = (1..=event.time + MAX_LIFETIME_NANOS).contains(&sandbox.expire_time);
                assert!(sandbox.warm || expires, "{event:?}");
                if event.reason.contains("quota") {
                    waiting.insert(id, amounts);
                } else {
                    held.insert(id, amounts);
                }
                seen.insert(id);
            }
            // A build that has waited counts at the latest when it gets an agent.
            EventType::SandboxAllocated => held.extend(waiting.remove_entry(&id)),
            EventType::SandboxFailed => held.get_mut(id).unwrap()[1..3].fill(0),
            EventType::SandboxRemoved => _ = held.remove(id),
            _ => {}
        }
        let totals = std::array::from_fn(|index| held.values().map(|amounts| amounts[index]).sum());
        assert!(fits(totals, TOTALS), "{totals:?} after {event:?}");
    }
    seen.len()
}
