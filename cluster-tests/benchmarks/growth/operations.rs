//! What users do.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use cluster_tests::{Cluster, LONG, SyntheticImage, by_id, shell, verify_image};
use futures::future::LocalBoxFuture;
use sandkeeper_client::v1::{self, CreateSandboxRequest as Create};
use sandkeeper_client::{Client, ExecEvent, ExecTask};
use tokio::sync::OnceCell;
use tokio::task::JoinSet;

use crate::common::remove;

/// The namespace of the measured user.
pub const TEAM: &str = "default";
/// The pool of a dimension's own agent.
pub const OWN_POOL: &str = "own";
/// The items in a page of a list.
pub const PAGE: u32 = 20;
const VOLUME_BYTES: u64 = 16 << 20;
const SANDBOXES_PER_NAMESPACE: usize = 10;

pub type Operation = for<'a> fn(&'a Rig) -> LocalBoxFuture<'a, Result<()>>;

/// The clients of a cluster, and what they have created.
pub struct Rig {
    pub admin: Client,
    pub user: Client,
    pub metrics: String,
    /// The image of the sandboxes on the own agent.
    image: &'static str,
    names: Cell<u64>,
    /// The sandbox for commands and logs.
    target: OnceCell<String>,
    /// The sandboxes that compete for one slot, by the time of their creation.
    queue: RefCell<BTreeSet<(i64, String)>>,
    streams: RefCell<JoinSet<()>>,
}

/// A sandbox for the simulated agents.
pub fn plain(name: &str) -> Create {
    Create { image: "simulated".into(), mode: v1::Mode::Strong.into(), ..shell(name, "exec sleep 6000") }
}

fn waiting(create: Create) -> Create {
    let capacity_timeout = Some(prost_types::Duration { seconds: 3_600, nanos: 0 });
    Create { wait_for_capacity: true, capacity_timeout, mode: 0, ..create }
}

impl Rig {
    pub async fn new(cluster: &Cluster, image: &'static str) -> Self {
        let token = cluster.create_token("user", v1::Role::User, TEAM).await;
        Self {
            admin: cluster.client().with_deadline(LONG),
            user: cluster.client_with_token(&token).with_deadline(LONG),
            metrics: cluster.nodes[0].http.clone(),
            image,
            names: Cell::default(),
            target: OnceCell::new(),
            queue: RefCell::default(),
            streams: RefCell::default(),
        }
    }

    /// An unused name. The first one is `n0`.
    pub fn name(&self) -> String {
        format!("n{}", self.names.replace(self.names.get() + 1))
    }

    pub fn on_own_agent(&self) -> Create {
        Create { pool_ref: OWN_POOL.into(), image: self.image.into(), ..plain(&self.name()) }
    }

    pub fn with_disk(&self) -> Create {
        let disk = Some(v1::OwnedVolume { size_bytes: VOLUME_BYTES, ..Default::default() });
        Create { disk, image: test_containerd::BUSYBOX.into(), ..self.on_own_agent() }
    }

    pub async fn create(&self, create: Create) -> Result<v1::Sandbox> {
        Box::pin(self.user.create(create)).await?.sandbox.context("the response has no sandbox")
    }

    pub async fn cycle(&self, create: Create) -> Result<()> {
        Box::pin(remove(&self.user, &self.create(create).await?.sandbox_id)).await
    }

    async fn target(&self) -> Result<v1::SandboxRef> {
        let create = async || self.create(self.on_own_agent()).await.map(|sandbox| sandbox.sandbox_id);
        Ok(by_id(self.target.get_or_try_init(create).await?))
    }

    pub async fn run_true(&self) -> Result<()> {
        let task = ExecTask::Command(v1::ExecCommand { command: vec!["true".into()], ..Default::default() });
        let (_input, mut output) = self.user.exec(self.target().await?, task).await?.split();
        ensure!(output.next().await? == ExecEvent::Exited(0), "the command failed");
        Ok(())
    }

    pub async fn follow_logs(&self) -> Result<()> {
        let request =
            v1::StreamLogsRequest { r#ref: Some(self.target().await?), follow: true, ..Default::default() };
        let mut logs = self.user.logs(request).await?;
        self.streams.borrow_mut().spawn(async move { while let Ok(Some(_)) = logs.next().await {} });
        Ok(())
    }

    /// Watches a namespace in which nothing happens.
    pub async fn watch(&self) -> Result<()> {
        let filter = v1::EventFilter { namespace: self.name(), ..Default::default() };
        let mut watch = self.admin.watch(0, filter);
        watch.next().await?;
        self.streams.borrow_mut().spawn(async move { while watch.next().await.is_ok() {} });
        Ok(())
    }

    pub async fn upload(&self) -> Result<v1::Blob> {
        Ok(self.user.upload_blob_bytes(v1::UploadBlobStart::default(), self.name().into()).await?)
    }

    pub async fn push(&self, name: String) -> Result<v1::PutImageResponse> {
        let image = SyntheticImage::new(vec![self.name().into()]);
        image.upload(&self.user, TEAM).await?;
        let r#ref = Some(v1::ImageRef { namespace: TEAM.into(), name });
        Ok(self
            .user
            .put_image(v1::PutImageRequest { r#ref, digest: image.digest(), ..Default::default() })
            .await?)
    }

    pub async fn pull(&self) -> Result<String> {
        Ok(verify_image(&self.user, v1::ImageRef { namespace: TEAM.into(), name: "n0".into() }).await?)
    }

    pub async fn create_volume(&self) -> Result<v1::VolumeRef> {
        let name = self.name();
        let request =
            v1::CreateVolumeRequest { name: name.clone(), size_bytes: VOLUME_BYTES, ..Default::default() };
        self.user.create_volume(request).await?;
        Ok(v1::VolumeRef { namespace: TEAM.into(), name })
    }

    pub async fn cycle_volume(&self) -> Result<v1::DeleteVolumeResponse> {
        let r#ref = Some(self.create_volume().await?);
        Ok(self.user.delete_volume(v1::DeleteVolumeRequest { r#ref, ..Default::default() }).await?)
    }

    /// Only the first template has a warm pool.
    pub async fn create_template(&self) -> Result<v1::TemplateRef> {
        let target = v1::TemplateRef { namespace: TEAM.into(), name: self.name() };
        let warm = if target.name == "n0" { 32 } else { 0 };
        let (r#ref, spec) = (Some(target.clone()), Some(Create { mode: 0, ..plain("") }));
        let request =
            v1::CreateTemplateRequest { r#ref, spec, warm_min: warm, warm_max: warm, ..Default::default() };
        Box::pin(self.user.create_template(request)).await?;
        Ok(target)
    }

    pub async fn cycle_template(&self) -> Result<v1::DeleteTemplateResponse> {
        let r#ref = Some(self.create_template().await?);
        Ok(self.user.delete_template(v1::DeleteTemplateRequest { r#ref, ..Default::default() }).await?)
    }

    pub async fn claim(&self) -> Result<()> {
        self.cycle(Create { name: self.name(), template: "n0".into(), ..Default::default() }).await
    }

    pub async fn queue_job(&self) -> Result<()> {
        let Create { pool_ref, image, command, .. } = self.on_own_agent();
        let time_limit = Some(prost_types::Duration { seconds: 600, nanos: 0 });
        let request = v1::SubmitJobRequest {
            sandbox: Some(waiting(Create { image, pool_ref, ..Default::default() })),
            task: Some(v1::JobTask { command, time_limit, output_limit: 1_024, ..Default::default() }),
            ..Default::default()
        };
        let job = Box::pin(self.user.submit_job(request)).await?.job.context("the response has no job")?;
        self.queue.borrow_mut().insert((job.create_time, job.job_id));
        Ok(())
    }

    pub async fn get_job(&self) -> Result<v1::GetJobResponse> {
        let (_, job_id) = self.queue.borrow().last().cloned().context("no job waits")?;
        Ok(self.user.get_job(v1::GetJobRequest { job_id, ..Default::default() }).await?)
    }

    pub async fn queue_disk(&self) -> Result<()> {
        let sandbox = self.create(waiting(self.with_disk())).await?;
        self.queue.borrow_mut().insert((sandbox.create_timestamp, sandbox.sandbox_id));
        Ok(())
    }

    /// Adds to the queue, and terminates its oldest sandbox once that runs.
    pub async fn advance(&self, add: impl Future<Output = Result<()>>) -> Result<()> {
        add.await?;
        let (_, id) = self.queue.borrow_mut().pop_first().context("the queue is empty")?;
        self.user.wait(by_id(&id), [v1::Phase::Running]).await?;
        Box::pin(remove(&self.user, &id)).await
    }

    /// Adds a namespace with a token, a quota and sandboxes.
    pub async fn add_namespace(&self) -> Result<()> {
        let name = self.name();
        let (namespace, role) = (|| name.clone(), v1::Role::User.into());
        let token =
            v1::CreateTokenRequest { name: namespace(), namespace: namespace(), role, ..Default::default() };
        self.admin.create_token(token).await?;
        let limits = Some(v1::QuotaLimits { sandboxes: Some(100), ..Default::default() });
        self.admin
            .set_quota(v1::SetQuotaRequest { namespace: namespace(), limits, ..Default::default() })
            .await?;
        for _ in 0..SANDBOXES_PER_NAMESPACE {
            Box::pin(self.admin.create(waiting(Create { namespace: namespace(), ..plain(&self.name()) })))
                .await?;
        }
        Ok(())
    }
}
