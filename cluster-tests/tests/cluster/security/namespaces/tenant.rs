//! A namespace that is full of marked sandboxes, volumes, snapshots and history.

use std::collections::BTreeMap;

use cluster_tests::{
    AgentOptions, Cluster, ClusterOptions, Security, VolumeOptions, by_id, eventually, shell,
};
use prost::Message;
use prost_reflect::DynamicMessage;
use sandkeeper_client::{Client, v1};
use uuid::Uuid;

use super::dynamic::POOL;
use super::requests::{Named, image, ssh_key};

/// A value for each kind of field that names something.
pub type Values = BTreeMap<Named, String>;

/// A secured cluster with the simulated agent `a0`, which has volumes, and a `process` agent in the pool `host`.
pub async fn cluster() -> Cluster {
    let words = |text: &str| text.split(' ').map(str::to_owned).collect();
    Cluster::start_with(ClusterOptions {
        agents: 1,
        slots: 1_000,
        agent_flags: words("--runtime simulated"),
        fleet: vec![AgentOptions {
            name: "a1".into(),
            flags: words("--pool host --slots 8 --terminate-grace 1s"),
        }],
        volumes: Some(VolumeOptions::default()),
        security: Security::Secured,
        ..ClusterOptions::default()
    })
    .await
}

/// A namespace. Every name and text in it starts with the namespace's name.
pub struct Tenant {
    pub namespace: &'static str,
    /// The ids of `job`, which is a process, of `dev`, which has a home, and of `old`, which was removed.
    sandbox_ids: [String; 3],
    stream_client: String,
    /// A job that waits for an agent.
    job_id: String,
    ssh_key_id: String,
}

impl Tenant {
    /// With a template, an image and a secret, which belong to the whole namespace.
    pub async fn create(cluster: &Cluster, namespace: &'static str) -> Self {
        let client = cluster.client();
        let name = |name: &str| format!("{namespace}-{name}");
        let spec = v1::CreateSandboxRequest {
            image: name("image"),
            envs: [("A".into(), name("value"))].into(),
            ..Default::default()
        };
        let base = Some(v1::TemplateRef { namespace: namespace.into(), name: name("base") });
        let template = v1::CreateTemplateRequest { r#ref: base, spec: Some(spec), ..Default::default() };
        Box::pin(client.create_template(template)).await.unwrap();

        let (content, app) =
            (image(namespace), v1::ImageRef { namespace: namespace.into(), name: name("app") });
        Box::pin(content.upload(&client, namespace)).await.unwrap();
        let put = v1::PutImageRequest { r#ref: Some(app), digest: content.digest(), ..Default::default() };
        client.put_image(put).await.unwrap();

        add_secret(cluster, namespace).await;
        Box::pin(Self::owned_by(&client, cluster, namespace)).await
    }

    /// With only the things that have an owner.
    pub async fn owned_by(client: &Client, cluster: &Cluster, namespace: &'static str) -> Self {
        let name = |name: &str| format!("{namespace}-{name}");
        let marked = |short: &str| v1::CreateSandboxRequest {
            namespace: namespace.into(),
            name: name(short),
            request_id: name(short),
            image: name("image"),
            envs: [("A".into(), name("value"))].into(),
            labels: [("a".into(), name("label"))].into(),
            ..Default::default()
        };
        let command = shell("", "echo $A; exec sleep 600").command;
        let job = v1::CreateSandboxRequest {
            image: String::new(),
            command,
            pool_ref: "host".into(),
            ..marked("job")
        };
        let home = Some(v1::OwnedVolume { size_bytes: 16 << 20, ..Default::default() });
        let mut sandbox_ids = Vec::new();
        for create in [job, v1::CreateSandboxRequest { home, ..marked("dev") }, marked("old")] {
            let id = client.create(create).await.unwrap().sandbox.unwrap().sandbox_id;
            cluster.wait_phase(&id, v1::Phase::Running).await;
            sandbox_ids.push(id);
        }
        let old = Some(by_id(&sandbox_ids[2]));
        let envs = [("B".into(), name("value"))].into();
        let update_mask = Some(prost_types::FieldMask { paths: vec!["envs".into()] });
        client
            .update(v1::UpdateSandboxRequest { r#ref: old.clone(), envs, update_mask, ..Default::default() })
            .await
            .unwrap();
        client.terminate(v1::TerminateSandboxRequest { r#ref: old, ..Default::default() }).await.unwrap();
        cluster.wait_phase(&sandbox_ids[2], v1::Phase::Gone).await;

        let (namespace_text, size_bytes) = (namespace.to_owned(), 16 << 20);
        let data = v1::CreateVolumeRequest {
            namespace: namespace_text,
            name: name("data"),
            size_bytes,
            ..Default::default()
        };
        client.create_volume(data).await.unwrap();
        let volume = Some(v1::VolumeRef { namespace: namespace.into(), name: name("dev.home") });
        let snapshot = v1::CreateVolumeSnapshotRequest { volume, name: name("snap"), ..Default::default() };
        client.create_volume_snapshot(snapshot).await.unwrap();

        let mut stream = client.create_stream(namespace);
        stream
            .send(v1::CreateSandboxRequest { request_id: String::new(), ..marked("streamed") })
            .await
            .unwrap();
        let streamed = stream.next().await.unwrap().unwrap().result.unwrap().sandbox.unwrap();
        cluster.wait_phase(&streamed.sandbox_id, v1::Phase::Running).await;
        // The request id of a streamed create starts with the id of its client.
        let stream_client = Uuid::try_parse(&streamed.request_id[..36]).unwrap().to_string();

        let sandbox = v1::CreateSandboxRequest {
            pool_ref: "nowhere".into(),
            envs: [("A".into(), name("value"))].into(),
            ..Default::default()
        };
        let task = Some(v1::JobTask { command: vec![name("value")], ..Default::default() });
        let job = v1::SubmitJobRequest {
            namespace: namespace.into(),
            sandbox: Some(sandbox),
            task,
            ..Default::default()
        };
        let job_id = Box::pin(client.submit_job(job)).await.unwrap().job.unwrap().job_id;
        let public_key = ssh_key(namespace);
        let key = v1::AddSshKeyRequest { namespace: namespace.into(), public_key, ..Default::default() };
        let ssh_key_id = client.add_ssh_key(key).await.unwrap().key.unwrap().id;
        Self { namespace, sandbox_ids: sandbox_ids.try_into().unwrap(), stream_client, job_id, ssh_key_id }
    }

    /// Claims a warm instance of its template, and empties the pool again.
    pub async fn claim(&self, cluster: &Cluster) {
        let namespace = self.namespace;
        let pool_has = async |count: usize| {
            cluster
                .cli(&format!(
                    "template update {namespace}-base -n {namespace} --warm-min {count} --warm-max {count}"
                ))
                .await;
            let all = v1::ListSandboxesRequest { include_warm: true, ..Default::default() };
            eventually("the pool has its size", || async {
                let mut warm = cluster.client().list_all(all.clone()).await.unwrap().sandboxes;
                warm.retain(|sandbox| sandbox.warm);
                let is_done = warm.len() == count && warm.iter().all(|one| one.phase() == v1::Phase::Running);
                if is_done { Ok(()) } else { Err(format!("{warm:?}")) }
            })
            .await;
        };
        pool_has(1).await;
        let line =
            format!("create claimed -n {namespace} --template {namespace}-base -e C={namespace}-value");
        assert!(cluster.try_cli(&line).await.stderr.contains("claimed a warm instance"));
        pool_has(0).await;
    }

    /// Its history and its sandboxes. Every change of a record is an event.
    pub async fn records(&self, cluster: &Cluster) -> (Vec<v1::Event>, Vec<v1::Sandbox>) {
        let (client, namespace) = (cluster.client(), self.namespace.to_owned());
        let filter = Some(v1::EventFilter { namespace: namespace.clone(), ..Default::default() });
        let events = client.events(v1::ListEventsRequest { filter, ..Default::default() }).await.unwrap();
        let list =
            client.list_all(v1::ListSandboxesRequest { namespace, ..Default::default() }).await.unwrap();
        (events.events, list.sandboxes)
    }

    /// The texts that reveal something of it. Without `names`, only those that no other namespace can have too.
    pub fn markers(&self, names: bool) -> Vec<String> {
        let texts = ["value", "image", "label"].into_iter();
        let texts = texts.chain(
            ["job", "dev", "old", "streamed", "data", "snap", "base", "app", "key"]
                .into_iter()
                .filter(|_| names),
        );
        let texts = texts.map(|text| format!("{}-{text}", self.namespace));
        let namespace = [format!("\"{}\"", self.namespace), format!("{}/", self.namespace)];
        texts
            .chain(namespace)
            .chain(self.sandbox_ids.clone())
            .chain([self.job_id.clone(), self.ssh_key_id.clone(), image(self.namespace).digest()])
            .collect()
    }

    /// For each of its three sandboxes: values that name its things, and similar values that name nothing.
    pub async fn values(&self, cluster: &Cluster) -> Vec<(Values, Values)> {
        let (client, namespace) = (cluster.client(), self.namespace);
        let list =
            v1::ListSandboxesRequest { namespace: namespace.into(), page_size: 1, ..Default::default() };
        let page = client.list(list).await.unwrap().next_page_token;
        assert_ne!(page, "");
        // An id is also a page token, so the unused one must sort next to the used one.
        let unused_key_id = format!("{:016x}", u64::from_str_radix(&self.ssh_key_id, 16).unwrap() ^ 1);
        let values = |prefix: &str, short: &str, id: &str, stream_client: &str| {
            Values::from([
                (Named::Namespace, prefix.to_owned()),
                (Named::Owner, format!("token:{prefix}-owner")),
                (Named::SandboxId, id.to_owned()),
                (Named::JobId, if prefix == namespace { &self.job_id } else { stream_client }.to_owned()),
                (Named::Sandbox, format!("{prefix}-{short}")),
                (Named::Volume, format!("{prefix}-data")),
                (Named::Snapshot, format!("{prefix}-snap")),
                (Named::Template, format!("{prefix}-base")),
                (Named::Image, format!("{prefix}-app")),
                (Named::Blob, image(prefix).digest()),
                (Named::TemplatePage, format!("{prefix}/a")),
                (Named::SshKey, if prefix == namespace { &self.ssh_key_id } else { &unused_key_id }.clone()),
                (Named::Secret, format!("{prefix}-key")),
                (Named::HeaderRule, format!("api.test=A: ${{secret:{prefix}-key}}")),
                (Named::Agent, "a0".to_owned()),
                (Named::RequestId, format!("{prefix}-{short}")),
                (Named::StreamClient, stream_client.to_owned()),
                (Named::SandboxPage, page.clone()),
                (Named::VolumePage, format!("{prefix}/a/0")),
                (Named::SnapshotPage, format!("{prefix}/a")),
                (Named::LogPosition, log_position(id)),
            ])
        };
        let pair = |(short, id): (&str, &String)| {
            let unused = Uuid::new_v4();
            (
                values(namespace, short, id, &self.stream_client),
                values("unused", short, &unused.simple().to_string(), &unused.to_string()),
            )
        };
        ["job", "dev", "old"].into_iter().zip(&self.sandbox_ids).map(pair).collect()
    }
}

async fn add_secret(cluster: &Cluster, namespace: &str) {
    let (name, value) = (format!("{namespace}-key"), format!("{namespace}-value"));
    let secret = v1::SetSecretRequest { namespace: namespace.into(), name, value, ..Default::default() };
    cluster.client().set_secret(secret).await.unwrap();
}

/// The JSON form of a position in the log of a sandbox's first generation. The sandbox in it overrides the request's.
fn log_position(id: &str) -> String {
    let position = [&[0x0a, id.len() as u8], id.as_bytes(), &[0x10, 1, 0x1a, 1, 0]].concat();
    let request = v1::StreamLogsRequest { position, ..Default::default() }.encode_to_vec();
    let descriptor = POOL.get_message_by_name("sandkeeper.v1.StreamLogsRequest");
    let json =
        serde_json::to_value(DynamicMessage::decode(descriptor.unwrap(), &request[..]).unwrap()).unwrap();
    json["position"].as_str().unwrap().to_owned()
}
