//! Devices through each of the gateway's interfaces, for callers with and without the grant.

use cluster_tests::{Cluster, eventually};
use serde_json::{Value, json};
use test_networks::alone;

use super::harness::{Gateways, Http, IMAGE, Reply, image, offer_devices};
use super::ssh::harness::Person;
use crate::builds::harness::{import, options, start};

/// Prints the names of the GPUs that a sandbox can read.
const READ_GPUS: &str = "for gpu in /dev/nvidia[0-9]; do head -n1 $gpu; done";

/// A cluster with two GPUs and the template `gpu`. The gateway's default caller lacks the grant `devices`.
struct Lab {
    // Dropped in this order.
    gateways: Gateways,
    cluster: Cluster,
    /// A user's token with the grant.
    granted_token: String,
}

impl Lab {
    async fn start() -> Self {
        let mut cluster = start(options(1, 1)).await;
        offer_devices(&mut cluster).await;
        import(&cluster, "default", &image()).await;
        cluster.cli(&format!("template create gpu --image {IMAGE} --gpus 1 -- exec sleep 86400")).await;
        let token = async |flags: &str| {
            cluster.cli(&format!("token create {flags} --grant devices")).await.trim().to_owned()
        };
        let granted_token = token("granted --role user -n default").await;
        let mut gateways = Gateways::prepare(&cluster, 1).await;
        gateways.own_token = token("edge --role gateway").await;
        gateways.serve_ssh("--ssh-template=gpu").await;
        Self { gateways, cluster, granted_token }
    }

    fn granted(&self) -> Http {
        self.gateways.http(0).with_token(&self.granted_token)
    }
}

#[track_caller]
fn assert_denied(reply: &Reply) {
    assert!(reply.status == 403 && reply.text.contains("devices"), "{} {}", reply.status, reply.text);
}

async fn readable_gpus(http: &Http, sandbox: &str) -> Value {
    let command = json!({"command": ["sh", "-c", READ_GPUS]});
    http.post(&format!("/v1/sandboxes/{sandbox}/exec"), &command).await.json(200)["stdout"].clone()
}

#[test]
#[ignore = "needs root, loop devices, crun, jq and bash-static"]
fn rest_and_jobs_give_devices_only_with_the_grant() {
    alone(|| async {
        let lab = Lab::start().await;
        let plain = lab.gateways.http(0);
        let granted = lab.granted();
        assert_eq!(granted.get("/v1/whoami").await.json(200)["grants"], json!(["devices"]));
        let options = json!({"devices": ["gpu=2"]});

        let job = json!({"image": IMAGE, "command": READ_GPUS, "options": options});
        assert_denied(&plain.post("/sandbox/reserve?wait=true", &job).await);
        assert_denied(&plain.post("/sandbox/reserve", &json!({"template": "gpu", "command": "true"})).await);
        let finished = granted.post("/sandbox/reserve?wait=true", &job).await.json(200);
        assert_eq!(finished["stdout"], "nvidia0\nnvidia1\n", "{finished}");

        let spec = json!({
            "name": "train", "image": IMAGE, "command": ["sleep", "600"], "mode": "strong", "options": options,
            "wait_for_capacity": true,
        });
        assert_denied(&plain.post("/v1/sandboxes", &spec).await);
        assert_denied(&plain.post("/v1/sandboxes", &json!({"template": "gpu"})).await);
        assert!(granted.post("/v1/sandboxes", &spec).await.status < 300);
        lab.cluster.cli("wait train --for running").await;
        assert_eq!(readable_gpus(&granted, "train").await, "nvidia0\nnvidia1\n");
        assert_denied(&plain.post("/v1/sandboxes/train/fork", &json!({"name": "copy"})).await);

        let names = json!([
            "nvidia.com/gpu=GPU-5c89852c-d268-c3f3-1b07-005d5ae1dc3f",
            "nvidia.com/gpu=GPU-f3b1a2c4-77e0-4d1b-9a55-0c6e8d2b7a10",
        ]);
        let sandbox = granted.get("/v1/sandboxes/train").await.json(200);
        assert_eq!(sandbox["options"]["devices"], options["devices"]);
        assert_eq!(sandbox["assigned_devices"], names);
        let history = granted.get("/v1/sandboxes/train/history").await.json(200);
        let mut events = history["events"].as_array().unwrap().iter();
        assert_eq!(
            events.find(|event| event["type"] == "sandbox_allocated").unwrap()["assigned_devices"],
            names
        );
        assert_eq!(granted.get("/v1/quota").await.json(200)["devices"]["used"], 2);

        let viewer = plain.with_token(lab.cluster.cli("token create viewer --role viewer").await.trim());
        let devices = viewer.get("/v1/agents/a0").await.json(200)["devices"].clone();
        let free =
            json!({"name": "example.com/disk=disk0", "sandbox": "", "sandbox_id": "", "missing": false});
        let held = json!({"name": names[0], "sandbox": "default/train", "sandbox_id": sandbox["id"], "missing": false});
        assert_eq!(devices[0], free);
        assert_eq!(devices[2], held);
        lab.cluster.terminate_all().await;
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, jq and bash-static"]
fn e2b_gives_devices_only_with_the_grant() {
    alone(|| async {
        let lab = Lab::start().await;
        let plain = lab.gateways.http(0);
        let granted = lab.granted();
        let request = json!({"templateID": "gpu", "timeout": 600});
        assert_denied(&plain.post("/sandboxes", &request).await);
        let created = granted.post("/sandboxes", &request).await.json(201);
        let id = created["sandboxID"].as_str().unwrap();

        // The access token carries no bit for the grant, so the cluster must take that from its issuer.
        let read = plain.without_token().request("GET", "/files?path=/usr/bin/nvidia-smi");
        let read = read.header("E2b-Sandbox-Id", id).header("E2b-Sandbox-Port", "49983");
        let read =
            Reply::to(read.header("X-Access-Token", created["envdAccessToken"].as_str().unwrap())).await;
        assert!(read.text.contains("echo smi"), "{} {}", read.status, read.text);

        let fork = format!("/sandboxes/{id}/fork");
        let snapshots = format!("/sandboxes/{id}/snapshots");
        for path in [&fork, &snapshots] {
            assert_eq!(plain.post(path, &json!({})).await.status, 403, "{path}");
        }
        let snapshot = granted.post(&snapshots, &json!({})).await.json(201);
        assert_denied(&plain.post("/sandboxes", &json!({"templateID": snapshot["snapshotID"]})).await);
        let forks = granted.post(&fork, &json!({"timeout": 600})).await.json(201);
        let copy = forks[0]["sandbox"]["sandboxID"].as_str().unwrap_or_else(|| panic!("{forks}"));
        assert_eq!(readable_gpus(&granted, id).await, "nvidia0\n");
        assert_eq!(readable_gpus(&granted, copy).await, "nvidia1\n");
        lab.cluster.terminate_all().await;
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, jq and bash-static"]
fn a_built_template_keeps_its_devices_despite_the_namespaces_defaults() {
    alone(|| async {
        let lab = Lab::start().await;
        let granted = lab.granted();
        let admin = granted.with_token(lab.cluster.cli("token create quotas --role admin").await.trim());
        let defaults = json!({"templates": {"warm_min": 2, "save_memory": true, "runtime_class": "gvisor"}});
        Reply::to(admin.json_request("PATCH", "/v1/quota", &defaults)).await.json(200);

        let order = granted.post("/v3/templates", &json!({"name": "derived"})).await.json(202);
        let build = format!("/templates/derived/builds/{}", order["buildID"].as_str().unwrap());
        let started =
            granted.post(&format!("/v2{build}"), &json!({"fromTemplate": "gpu", "steps": []})).await;
        assert_eq!(started.status, 202, "{}", started.text);
        eventually("the template is built", || async {
            let status = granted.get(&format!("{build}/status")).await.json(200);
            if status["status"] == "ready" { Ok(()) } else { Err(status.to_string()) }
        })
        .await;
        assert_eq!(granted.get("/v1/templates/derived").await.json(200)["pool"]["target"], 0);

        let request = json!({"templateID": "derived", "timeout": 600});
        assert_denied(&lab.gateways.http(0).post("/sandboxes", &request).await);
        let created = granted.post("/sandboxes", &request).await.json(201);
        assert_eq!(readable_gpus(&granted, created["sandboxID"].as_str().unwrap()).await, "nvidia0\n");
        lab.cluster.terminate_all().await;
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, jq, bash-static and OpenSSH"]
fn a_box_gets_devices_only_if_its_key_was_added_with_the_grant() {
    alone(|| async {
        let Lab { gateways, cluster, granted_token } = &Lab::start().await;
        let person = async |name: &str, token: &str| {
            let person = Person::new(cluster, gateways, name).await;
            cluster.cli_with_token(token, &format!("ssh-key add {}", person.public_key().display())).await;
            person
        };
        person("bob", &gateways.token).await.fails("", "true", 255, "`devices`").await;
        assert_eq!(person("ada", granted_token).await.run("head -n1 /dev/nvidia0").await, "nvidia0\n");
        cluster.terminate_all().await;
    });
}
