//! Devices from CDI files. Most checks are shell functions in `cluster-tests/tests/scripts/containers/devices.sh`.

use std::env;

use cluster_tests::{Cluster, ClusterOptions, LONG, eventually};
use sandkeeper_client::{Client, ClientError, v1};
use serde_json::json;
use test_containerd::Archive;
use test_networks::alone;

use crate::builds::harness::{BASE, import, options};
use crate::steps::step;

const SCRIPT: &str = "containers/devices.sh";

/// Each agent has two GPUs and two disks. Agent `a0` has no user namespace, and `a1` has one.
async fn start(agents: usize) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions { slots: 8, ..options(1, agents) }).await;
    for index in 0..agents {
        cluster.attach_devices(index);
        let flags = &mut cluster.agents[index].flags;
        flags.extend([format!("--label=name=a{index}"), format!("--network-subnet=10.213.{index}.0/24")]);
        flags.extend((index == 1).then(|| "--userns".to_owned()));
    }
    cluster.start_all().await;
    for namespace in ["default", "other"] {
        import(&cluster, namespace, &Archive::busybox().named(BASE)).await;
    }
    cluster
}

/// A job that prints the name of each GPU that it can read.
fn job(sandbox: v1::CreateSandboxRequest) -> v1::SubmitJobRequest {
    let command = ["sh", "-c", "head -qn1 /dev/nvidia?"].map(str::to_owned).into();
    let task = Some(v1::JobTask { command, ..Default::default() });
    v1::SubmitJobRequest { sandbox: Some(sandbox), task, ..Default::default() }
}

fn with_gpus(count: usize) -> v1::CreateSandboxRequest {
    let options = v1::SandboxOptions { devices: vec![format!("gpu={count}")], ..Default::default() };
    v1::CreateSandboxRequest {
        image: BASE.to_owned(),
        options: Some(Box::new(options)),
        ..Default::default()
    }
}

async fn submit(client: &Client, job: v1::SubmitJobRequest) -> Result<String, ClientError> {
    Ok(Box::pin(client.submit_job(job)).await?.job.unwrap().job_id)
}

async fn result_of(client: &Client, job_id: &str) -> v1::JobResult {
    eventually("the job has finished", || async {
        let request = v1::GetJobRequest { job_id: job_id.to_owned(), wait: true, read: None };
        let job = client.get_job(request).await.map_err(|error| error.to_string())?.job.unwrap();
        job.result.clone().ok_or_else(|| format!("{job:?}"))
    })
    .await
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox, jq and podman 5"]
fn a_container_sees_what_podmans_sees_and_no_other_device() {
    alone(async || {
        let podman = env::var("SANDKEEPER_TEST_PODMAN").unwrap_or_else(|_| "podman".to_owned());
        let cluster = start(2).await;
        let config = json!({ "User": "app", "Env": ["PATH=/bin"] });
        import(&cluster, "default", &Archive::busybox().with_config(config).named("localhost:1/app:1")).await;
        for agent in ["a0", "a1"] {
            step(&cluster, SCRIPT, &["a_container_sees_what_podmans_sees", &podman, agent]).await;
            step(&cluster, SCRIPT, &["no_other_device_opens", agent]).await;
        }
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and jq"]
fn a_freed_device_goes_to_a_waiting_sandbox_also_after_a_restart() {
    alone(async || {
        let mut cluster = start(1).await;
        step(&cluster, SCRIPT, &["every_gpu_has_one_holder"]).await;
        cluster.kill_agent(0);
        cluster.kill_node(0);
        cluster.start_all().await;
        step(&cluster, SCRIPT, &["a_waiting_sandbox_gets_the_freed_gpu"]).await;
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and jq"]
fn templates_forks_and_jobs_get_devices_of_their_own() {
    alone(async || {
        let cluster = start(1).await;
        step(&cluster, SCRIPT, &["templates_files_and_forks_have_devices"]).await;

        // Each needs both GPUs, so they take turns.
        let client = cluster.client().with_deadline(LONG);
        let mut jobs = Vec::new();
        for _ in 0..3 {
            jobs.push(submit(&client, job(with_gpus(2))).await.unwrap());
        }
        for job_id in jobs {
            let result = result_of(&client, &job_id).await;
            assert_eq!(String::from_utf8_lossy(&result.stdout), "nvidia0\nnvidia1\n", "{result:?}");
        }
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and jq"]
fn a_missing_node_or_a_damaged_file_withdraws_only_its_own_devices() {
    alone(async || {
        let cluster = start(1).await;
        step(&cluster, SCRIPT, &["a_device_that_disappears_is_not_offered"]).await;
        step(&cluster, SCRIPT, &["a_damaged_file_withdraws_only_its_own_devices"]).await;
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and jq"]
fn impossible_requests_fail_at_once_and_quotas_count_devices() {
    alone(async || {
        let cluster = start(1).await;
        step(&cluster, SCRIPT, &["impossible_requests_fail_at_once"]).await;
        let mut with_cases = job(with_gpus(1));
        with_cases.task.get_or_insert_default().cases.push(v1::JobCase::default());
        for (request, why) in [(with_cases, "cases"), (job(with_gpus(3)), "the most is 2")] {
            let error = submit(&cluster.client(), request).await.unwrap_err().to_string();
            assert!(error.contains("device") && error.contains(why), "{error}");
        }
        let build = v1::StartBuildRequest {
            recipe: Some(v1::BuildRecipe { dockerfile: format!("FROM {BASE}"), ..Default::default() }),
            images: vec!["app".to_owned()],
            sandbox: Some(v1::CreateSandboxRequest { image: String::new(), ..with_gpus(1) }),
            ..Default::default()
        };
        let error = Box::pin(cluster.client().start_build(build)).await.unwrap_err().to_string();
        assert!(error.contains("devices") && error.contains("build"), "{error}");
        step(&cluster, SCRIPT, &["a_quota_counts_devices_of_all_kinds"]).await;
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and jq"]
fn a_user_without_the_grant_gets_no_device_by_any_route() {
    alone(async || {
        let cluster = start(1).await;
        step(&cluster, SCRIPT, &["no_route_gives_a_device_without_the_grant"]).await;

        let token = std::fs::read_to_string(cluster.folder().join("plain.token")).unwrap();
        let plain = cluster.client_with_token(token.trim());
        let from_template = v1::CreateSandboxRequest { template: "cold".to_owned(), ..Default::default() };
        for sandbox in [with_gpus(1), from_template] {
            let error = submit(&plain, job(sandbox)).await.unwrap_err();
            let is_denied =
                error.reason() == Some("PERMISSION_DENIED") && error.to_string().contains("`devices`");
            assert!(is_denied, "{error}");
        }
    });
}
