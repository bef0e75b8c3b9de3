//! A valid request for each RPC that a user may call, and the fields through which a request can name something.

use cluster_tests::SyntheticImage;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Value, json};
use uuid::Uuid;

/// What an RPC does if it succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Reads,
    /// Reads, and returns environment variables.
    ShowsEnvs,
    /// Reads or runs something inside a sandbox.
    Enters,
    Changes,
    /// Creates something under a name from the request.
    Creates,
}

/// The RPCs that a user may call, with requests that succeed in this order in a [`super::tenant::Tenant`]. `prefix`
/// selects the tenant's names.
pub fn valid(prefix: &str) -> Vec<(&'static str, Effect, Vec<Value>)> {
    use Effect::{Changes, Creates, Enters, Reads, ShowsEnvs};
    let [job, dev, data, snap, base] =
        ["job", "dev", "data", "snap", "base"].map(|name| json!({"name": format!("{prefix}-{name}")}));
    let new = Uuid::new_v4().to_string();
    let create = |name: &str| json!({"name": format!("{name}-{new}"), "image": "image"});
    let file = |path: &str| json!({"sandbox": job, "path": path});
    let (app, digest, build) =
        (json!({"name": format!("{prefix}-app")}), image(prefix).digest(), json!({"ref": {"build_id": new}}));
    let one = |request: Value| vec![request];
    vec![
        ("GetTrust", Reads, one(json!({}))),
        ("WhoAmI", Reads, one(json!({}))),
        ("ListProviders", Reads, one(json!({}))),
        ("SignIn", Reads, one(json!({"jwt": "x"}))),
        ("GetStatus", Reads, one(json!({}))),
        ("GetUsage", Reads, one(json!({"by_owner": true}))),
        ("ListNamespaces", Reads, one(json!({}))),
        ("GetQuota", Reads, one(json!({}))),
        ("GetSandbox", ShowsEnvs, one(json!({"ref": job}))),
        ("ListSandboxes", ShowsEnvs, one(json!({}))),
        ("WaitSandbox", ShowsEnvs, one(json!({"ref": job, "phases": ["PHASE_RUNNING", "PHASE_GONE"]}))),
        ("ExplainSandbox", ShowsEnvs, one(json!({"ref": job}))),
        ("ListEvents", ShowsEnvs, one(json!({}))),
        ("WatchEvents", ShowsEnvs, one(json!({"from_revision": 1}))),
        ("GetTemplate", ShowsEnvs, one(json!({"ref": base}))),
        ("ListTemplates", ShowsEnvs, one(json!({}))),
        ("GetVolume", Reads, one(json!({"ref": data}))),
        ("ListVolumes", Reads, one(json!({}))),
        ("ListVolumeSnapshots", Reads, one(json!({}))),
        ("GetActivity", Enters, one(json!({"ref": job}))),
        ("DeleteActivity", Enters, one(json!({"ref": job}))),
        ("StreamLogs", Enters, one(json!({"ref": job}))),
        (
            "ExecSandbox",
            Enters,
            one(json!({"start": {"ref": job, "task": {"command": {"command": ["true"]}}}})),
        ),
        ("RunTask", Enters, one(json!({"open": {"ref": job, "task": {"command": {"command": ["true"]}}}}))),
        ("MultiplexWrites", Changes, one(json!({}))),
        ("GetSandboxStats", Reads, one(json!({"ref": job}))),
        ("GetEgressLog", Reads, one(json!({"ref": job}))),
        ("ListEgressPolicies", Reads, one(json!({}))),
        ("ListSecrets", Reads, one(json!({}))),
        ("DeleteSecret", Changes, one(json!({"name": format!("{prefix}-key")}))),
        ("SetSecret", Creates, one(json!({"name": new, "value": "x"}))),
        (
            "StartProcess",
            Enters,
            one(json!({"ref": job, "start": {"name": "short", "command": {"command": ["sleep", "600"]}}})),
        ),
        ("ListProcesses", Enters, one(json!({"ref": job}))),
        (
            "SignalProcess",
            Enters,
            one(json!({"ref": job, "signal": {"process": {"name": "short"}, "signal": 9}})),
        ),
        (
            "AttachProcess",
            Enters,
            one(json!({"open": {"ref": job, "attach": {"process": {"name": "short"}}}})),
        ),
        ("ForwardPort", Enters, one(json!({"open": {"ref": job, "port": 1}}))),
        ("MakeDirectory", Enters, one(json!({"file": file("directory")}))),
        ("WriteFile", Enters, vec![json!({"open": {"file": file("file")}}), json!({"commit": {}})]),
        ("ReadFile", Enters, one(json!({"file": file("file")}))),
        ("StatFile", Enters, one(json!({"file": file("file")}))),
        ("ListFiles", Enters, one(json!({"file": file("directory")}))),
        ("WatchFiles", Enters, one(json!({"file": file("directory")}))),
        ("CreateWatcher", Enters, one(json!({"file": file("directory")}))),
        ("PollWatcher", Enters, one(json!({"sandbox": job, "watcher_id": "unknown"}))),
        ("RemoveWatcher", Enters, one(json!({"sandbox": job, "watcher_id": "unknown"}))),
        ("MoveFile", Enters, one(json!({"file": file("file"), "destination": "moved"}))),
        ("RemoveFile", Enters, one(json!({"file": file("moved")}))),
        ("UpdateSandbox", Changes, one(json!({"ref": job, "update_mask": "labels"}))),
        ("SuspendSandbox", Changes, one(json!({"ref": job}))),
        ("ResumeSandbox", Changes, one(json!({"ref": job}))),
        ("ResetSandbox", Changes, one(json!({"ref": job}))),
        ("TerminateSandbox", Changes, one(json!({"ref": job}))),
        ("ResizeVolume", Changes, one(json!({"ref": data, "size_bytes": 32 << 20}))),
        ("CheckpointVolume", Changes, one(json!({"ref": data}))),
        ("RevertVolume", Changes, one(json!({"ref": data, "snapshot": format!("{prefix}-snap")}))),
        ("DeleteVolumeSnapshot", Changes, one(snap)),
        ("ForkSandbox", Changes, one(json!({"ref": dev, "name": format!("fork-{new}")}))),
        ("StopSandbox", Changes, one(json!({"ref": dev}))),
        ("StartSandbox", Changes, one(json!({"ref": dev}))),
        (
            "CreateVolumeSnapshot",
            Changes,
            one(json!({"volume": {"name": format!("{prefix}-dev.home")}, "name": new})),
        ),
        ("DeleteVolume", Changes, one(json!({"ref": data}))),
        (
            "UpdateTemplate",
            Changes,
            one(json!({"ref": base, "update_mask": "spec", "spec": {"image": "image"}})),
        ),
        ("DeleteTemplate", Changes, one(json!({"ref": base}))),
        ("AddSshKey", Creates, one(json!({"public_key": ssh_key(prefix)}))),
        ("ListSshKeys", Reads, one(json!({}))),
        ("RemoveSshKey", Changes, one(json!({"id": "0000000000000000"}))),
        ("GetImage", Reads, one(json!({"ref": app}))),
        ("ListImages", Reads, one(json!({}))),
        ("DownloadBlob", Enters, one(json!({"digest": digest}))),
        ("KeepBlobs", Changes, one(json!({"names": [digest]}))),
        ("UploadBlob", Creates, one(json!({"start": {}, "last": true}))),
        ("PutImage", Changes, one(json!({"ref": app, "digest": digest}))),
        ("DeleteImage", Changes, one(json!({"ref": app}))),
        ("PruneImages", Changes, one(json!({}))),
        (
            "StartBuild",
            Creates,
            one(
                json!({"recipe": {"dockerfile": "FROM x"}, "images": [new], "sandbox": {"pool_ref": "nowhere"}}),
            ),
        ),
        ("GetBuild", Reads, one(build.clone())),
        ("ListBuilds", Reads, one(json!({}))),
        ("ReadBuildLog", Enters, one(build.clone())),
        ("CancelBuild", Changes, one(build)),
        ("GetJobQueue", Reads, one(json!({}))),
        ("ListJobs", Enters, one(json!({}))),
        ("GetJob", Enters, one(json!({"job_id": new}))),
        ("DeleteJob", Changes, one(json!({"job_id": new}))),
        ("SubmitJob", Creates, one(json!({"sandbox": {"image": "image"}, "task": {"command": ["true"]}}))),
        ("CreateSandbox", Creates, one(create("one"))),
        ("BatchCreateSandboxes", Creates, one(json!({"creates": [create("batch")]}))),
        (
            "CreateSandboxes",
            Creates,
            vec![
                json!({"open": {"client_id": new}}),
                json!({"create": {"sequence": 1, "create": create("stream")}}),
            ],
        ),
        ("CreateVolume", Creates, one(json!({"name": new}))),
        ("CreateTemplate", Creates, one(json!({"ref": {"name": new}, "spec": {"image": "image"}}))),
    ]
}

/// An image that is derived from a name.
pub fn image(name: &str) -> SyntheticImage {
    SyntheticImage::new(vec![name.into()])
}

/// An Ed25519 public key that is derived from a name. Its comment is a marker.
pub fn ssh_key(name: &str) -> String {
    let unique = if name == "absent" { Uuid::new_v4().simple().to_string() } else { format!("{name:A<32}") };
    format!("ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAA{unique} {name}-label")
}

/// What a field names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Named {
    Namespace,
    Owner,
    SandboxId,
    JobId,
    Sandbox,
    Volume,
    Snapshot,
    Template,
    Image,
    Blob,
    Agent,
    RequestId,
    StreamClient,
    SandboxPage,
    VolumePage,
    SnapshotPage,
    TemplatePage,
    SshKey,
    Secret,
    HeaderRule,
    LogPosition,
}

/// The fields that describe what runs in a sandbox.
const PROGRAM: [&str; 7] = ["image", "command", "args", "working_dir", "path", "user", "stdin"];

/// Panics for a text field that is not listed, so that a new one cannot escape the test.
fn named_by(field: &FieldDescriptor) -> Option<Named> {
    // A sign-in depends only on its JWT.
    if field.parent_message().name() == "SignInRequest" {
        return None;
    }
    Some(match (field.parent_message().name(), field.name()) {
        (_, "namespace") => Named::Namespace,
        ("ListSandboxesRequest", "owner") => Named::Owner,
        (_, "sandbox_id") => Named::SandboxId,
        (_, "job_id") => Named::JobId,
        ("SandboxRef" | "CreateSandboxRequest" | "ForkSandboxRequest" | "EventFilter", "name") => {
            Named::Sandbox
        }
        ("VolumeRef" | "CreateVolumeRequest", "name") | (_, "volume") => Named::Volume,
        (
            "CreateVolumeSnapshotRequest" | "ListVolumeSnapshotsRequest" | "DeleteVolumeSnapshotRequest",
            "name",
        )
        | (_, "from_snapshot" | "snapshot") => Named::Snapshot,
        ("TemplateRef", "name") | (_, "template") => Named::Template,
        ("ImageRef", "name") | (_, "repository") => Named::Image,
        (_, "digest" | "context") | ("KeepBlobsRequest", "names") => Named::Blob,
        (_, "agent_id") => Named::Agent,
        (_, "request_id") => Named::RequestId,
        (_, "client_id") => Named::StreamClient,
        ("ListSandboxesRequest", "page_token") => Named::SandboxPage,
        ("ListVolumesRequest", "page_token") => Named::VolumePage,
        ("ListVolumeSnapshotsRequest", "page_token") => Named::SnapshotPage,
        ("ListTemplatesRequest" | "ListImagesRequest", "page_token") => Named::TemplatePage,
        ("RemoveSshKeyRequest", "id") | ("ListSshKeysRequest", "page_token") | (_, "boxes_of") => {
            Named::SshKey
        }
        ("SetSecretRequest" | "DeleteSecretRequest", "name") => Named::Secret,
        ("SandboxOptions", "egress_headers") => Named::HeaderRule,
        ("StreamLogsRequest", "position") => Named::LogPosition,
        // The server ignores this output field, and a cluster id belongs to no namespace.
        ("VolumeMount", "volume_id")
        | ("Egress", "allow")
        // The name of a mounted image is looked up like that of the sandbox's own.
        // A host directory belongs to an agent. `oci::host_dirs` tests whom it is offered to.
        // A request names only kinds of devices.
        | ("SandboxOptions", "egress_deny" | "mount_images" | "mount_hosts" | "devices")
        // The id is only compared with that of the named secret.
        | ("SetSecretRequest", "value" | "expected_secret_id")
        // A gateway may name any. The test checks separately that a user may not.
        | ("CreateSandboxRequest", "template_namespace")
        // A key that another namespace has is rejected, without the name of that namespace.
        | ("AddSshKeyRequest", "public_key" | "signature")
        | ("UpdateTemplateRequest", "keep_secret_envs")
        // These are new names, or have a meaning only within the request's namespace.
        | ("StartBuildRequest", "images" | "templates")
        | ("UploadBlobStart", "alias")
        | ("BuildRef", "build_id")
        | ("ListBuildsRequest" | "GetUsageRequest" | "ListNamespacesRequest", "page_token")
        // The server replaces it with the caller.
        | ("RunTaskRequest", "owner")
        | ("ResumeTask", "task_id")
        // The write is served as a plain call, which `multiplex` tests.
        | ("MultiplexedWrite", "method" | "request")
        // These are only text for the sandbox's own activity.
        | ("ActivityLabel", "subject")
        | ("ExecInput", "cell_started")
        | ("CellResult", "output" | "error")
        // The server replaces them.
        | ("ExecTask", "secrets" | "named_secrets")
        // They only make an agent upload less.
        | ("LayerCommitTask", "shared_blobs")
        // These stay inside the sandbox.
        | ("StartTask" | "ProcessRef", "name")
        | ("StartTask", "stored_envs")
        | ("ForwardPortRequest", "data")
        | ("SocketTask", "connect_path" | "listen_path")
        | ("HostPort", "host")
        | ("AcceptConnection", "listener_id")
        | ("WriteOperation", "further_paths")
        | ("BuildRecipe", "dockerfile" | "target")
        | ("BuildOptions", "architecture" | "no_cache_stages" | "extra_hosts")
        | ("JobFile" | "JobData", "content")
        | ("JobTask", "collect" | "input_file" | "output_file")
        | ("JobCase", "group" | "checker_args")
        | ("CaseGroup", "name" | "depends_on")
        | ("JobSetup", "stdin_path")
        | ("SubmitJobRequest" | "ListJobsRequest", "tag")
        | ("SubmitJobRequest", "callback_url")
        | ("GetJobQueueRequest", "pool")
        | ("PollWatcherRequest" | "RemoveWatcherRequest" | "WatcherRef", "watcher_id")
        | ("MoveOperation", "destination")
        | (_, "cluster_id" | "pool_ref" | "runtime_class" | "selector" | "paths" | "unset_envs") => {
            return None;
        }
        ("MoveFileRequest", "destination") | ("WriteFileRequest" | "UploadBlobRequest", "data") => return None,
        (_, name) if PROGRAM.contains(&name) => return None,
        _ => panic!("add {} to this test: can it name something of another namespace?", field.full_name()),
    })
}

/// A field of a request that names something, by its path.
#[derive(Clone, Debug)]
pub struct Slot {
    path: Vec<FieldDescriptor>,
    pub named: Named,
}

/// All slots of a message and of the messages in it.
pub fn slots(message: &MessageDescriptor) -> Vec<Slot> {
    let of_field = |field: FieldDescriptor| {
        let mut found = match field.kind() {
            Kind::Message(inner) if !field.is_map() => slots(&inner),
            Kind::String | Kind::Bytes => {
                Vec::from_iter(named_by(&field).map(|named| Slot { path: vec![], named }))
            }
            _ => Vec::new(),
        };
        // The specification of a template must not name anything but snapshots.
        found.retain(|slot| !field.name().ends_with("spec") || slot.named == Named::Snapshot);
        // The sandbox of a job has no name, namespace or request id of its own.
        if field.full_name() == "sandkeeper.v1.SubmitJobRequest.sandbox" {
            found.retain(|slot| matches!(slot.named, Named::Snapshot | Named::Volume | Named::Template));
        }
        // The server rejects the task, and every name in the sandbox. `exec::resumable` tests resumes.
        if matches!(
            field.full_name(),
            "sandkeeper.v1.RunTaskRequest.resume"
                | "sandkeeper.v1.ExecTask.build"
                | "sandkeeper.v1.ExecTask.job"
                | "sandkeeper.v1.StartBuildRequest.sandbox"
        ) {
            found.clear();
        }
        for slot in &mut found {
            slot.path.insert(0, field.clone());
        }
        found
    };
    message.fields().flat_map(of_field).collect()
}

impl Slot {
    /// Whether it has the name or the id of something that its request creates.
    pub fn is_new_name(&self) -> bool {
        let field = self.path.last().unwrap();
        let creates = ["Create", "Fork"].iter().any(|verb| field.parent_message().name().starts_with(verb));
        matches!(self.named, Named::RequestId | Named::StreamClient) || (creates && field.name() == "name")
    }

    /// Sets the field in the one of `messages` that can have it.
    pub fn set(&self, messages: &mut [Value], text: &str) {
        let fits = |message: &&mut Value| {
            self.path[0].containing_oneof().is_none() || message.get(self.path[0].name()).is_some()
        };
        let mut value = messages.iter_mut().find(fits).unwrap_or_else(|| panic!("no message has {self:?}"));
        for field in &self.path {
            match field.full_name() {
                "sandkeeper.v1.SandboxRef.sandbox_id" => value["name"] = json!(""),
                "sandkeeper.v1.VolumeMount.volume" => value["path"] = json!("/data"),
                _ => {}
            }
            value = &mut value[field.name()];
            if field.is_list() {
                if value.is_null() {
                    *value = json!([{}]);
                }
                value = &mut value[0];
            }
        }
        *value = json!(text);
    }
}
