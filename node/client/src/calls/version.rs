//! Keeps a request from a control node that would ignore some of its fields. A node of release 0.1.0 would, for example, run a
//! sandbox without its volumes or its egress rules.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::Duration;

use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::{Reason, v1};
use tokio::time::{Instant, sleep};

use crate::client::{Client, Kind, KnownVersion};
use crate::error::{ClientError, ServerFailure, ServerFailureKind};
use crate::failure::upgrade_required;
use crate::transport::connections::Served;
use crate::versions::{
    BOXES, EGRESS_NAMES, EXPIRY_POLICIES, QUEUE_TIMEOUTS, RUNTIME_CLASSES, SECURITY, TASKS, TEMPLATES,
    VOLUMES,
};

/// How long a version that was read counts. A cluster's version never decreases, but a rollback puts an older cluster at the
/// same addresses.
const VERSION_LIFETIME: Duration = Duration::from_secs(10);
/// The pause before asking again after a node that lags behind has responded.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A cluster version that is too low, and the server that reported it.
struct Outdated {
    server: String,
    version: u64,
    needed: u64,
}

impl Outdated {
    fn message(&self, feature: &str) -> String {
        let Self { version, needed, .. } = self;
        format!(
            "{feature} needs cluster version {needed}, and the cluster is at version {version}; upgrade every control node"
        )
    }

    /// The refusal with which a newer node would respond.
    fn refusal(&self, message: String) -> ClientError {
        ClientError::refused(
            &self.server,
            &sandkeeper_proto::status::with_reason(Reason::FailedPrecondition, message),
        )
    }
}

/// Whether the mask of an update names egress rules.
pub(super) fn changes_egress(update: &v1::UpdateSandboxRequest) -> bool {
    update.update_mask.iter().flat_map(|mask| &mask.paths).any(|path| path.starts_with("egress"))
}

impl Client {
    /// Whether the cluster has at least this [version](crate::versions). A negative result is never stale.
    pub async fn has_version(&self, version: u64) -> Result<bool, ClientError> {
        Ok(self.outdated(version).await?.is_none())
    }

    /// Fails with FAILED_PRECONDITION unless the cluster has at least this [version](crate::versions). `feature` is the subject
    /// of the error message.
    pub async fn require_version(&self, version: u64, feature: &str) -> Result<(), ClientError> {
        self.outdated(version).await?.map_or(Ok(()), |old| Err(old.refusal(old.message(feature))))
    }

    /// Checks a list that may select an owner. An older node would return everybody's sandboxes.
    pub(crate) async fn check_owner_filter(
        &self,
        request: &v1::ListSandboxesRequest,
    ) -> Result<(), ClientError> {
        let is_set = request.mine || !request.owner.is_empty();
        if is_set { self.require_version(crate::versions::PEOPLE, "listing by owner").await } else { Ok(()) }
    }

    /// Checks a start, resume or fork that may set `queue_timeout`.
    pub(crate) async fn check_queue_timeout(&self, is_set: bool) -> Result<(), ClientError> {
        if is_set { self.require_version(QUEUE_TIMEOUTS, "queue_timeout").await } else { Ok(()) }
    }

    /// Checks the specification of a sandbox, a template or a job.
    pub(crate) async fn check_spec(
        &self,
        spec: Option<&v1::CreateSandboxRequest>,
    ) -> Result<(), ClientError> {
        let Some(spec) = spec else { return Ok(()) };
        let subject = |field: &str| match spec.name.as_str() {
            "" => field.to_owned(),
            name => format!("cannot create {name}: {field}"),
        };
        // Secrets are refused with another code than the other fields; see `versions`.
        if !spec.secret_envs.is_empty()
            && let Some(old) = self.outdated(SECURITY).await?
        {
            let status = upgrade_required(&old.message(&subject("a secret")));
            return Err(ClientError::refused(&old.server, &status));
        }
        let is_name =
            |rule: &String| rule.split('/').next().is_some_and(|address| address.parse::<IpAddr>().is_err());
        let has_name = spec.egress.iter().flat_map(|egress| &egress.allow).any(is_name);
        let fields = [
            (QUEUE_TIMEOUTS, "queue_timeout", spec.queue_timeout.is_some()),
            (EGRESS_NAMES, "an egress rule with a name", has_name),
            (BOXES, "a template of another namespace", !spec.template_namespace.is_empty()),
            (BOXES, "no_memory_snapshot", spec.no_memory_snapshot),
            (TEMPLATES, "a template", !spec.template.is_empty()),
            (TEMPLATES, "an egress rule", spec.egress.is_some()),
            (TEMPLATES, "an idle timeout", spec.idle.is_some()),
            (TEMPLATES, "no_init", spec.no_init),
            (TEMPLATES, "allow_setuid", spec.allow_setuid),
            (VOLUMES, "a volume", !spec.volumes.is_empty() || spec.home.is_some() || spec.disk.is_some()),
            (RUNTIME_CLASSES, "a runtime class", !spec.runtime_class.is_empty()),
        ];
        let options = spec.options.iter().flat_map(|options| options.versions());
        let used = options.chain(fields).filter(|(_, _, is_set)| *is_set);
        // The newest field decides. `min_by_key` returns the first of equal ones, and `max_by_key` would return the last.
        let Some((version, field, _)) = used.min_by_key(|(version, ..)| Reverse(*version)) else {
            return Ok(());
        };
        let Some(old) = self.outdated(version).await? else { return Ok(()) };
        let message = old.message(&subject(field));
        Err(old.refusal(match version {
            RUNTIME_CLASSES => format!("{message}, or use the label runtime-class={}", spec.runtime_class),
            _ => message,
        }))
    }

    pub(crate) async fn check_update(&self, update: &v1::UpdateSandboxRequest) -> Result<(), ClientError> {
        if !update.image.is_empty() {
            return self.require_version(crate::versions::PERSONAL_BOXES, "changing the image").await;
        }
        if update.resources.is_some() {
            return self.require_version(crate::versions::RESIZES_AND_COMMITS, "resizing a sandbox").await;
        }
        if changes_egress(update) {
            return self.require_version(EGRESS_NAMES, "changing egress rules").await;
        }
        if update.options.is_some() {
            return self.require_version(EXPIRY_POLICIES, "on_expiry").await;
        }
        if update.envs.is_empty() && update.unset_envs.is_empty() && update.secret_envs.is_empty() {
            return Ok(());
        }
        self.require_version(VOLUMES, "changing the environment").await
    }

    pub(crate) async fn check_filter(&self, filter: Option<&v1::EventFilter>) -> Result<(), ClientError> {
        if filter.is_none_or(|filter| filter.volume.is_empty()) {
            return Ok(());
        }
        self.require_version(VOLUMES, "selecting events by volume").await
    }

    pub(crate) async fn check_task(&self, task: &Task) -> Result<(), ClientError> {
        // Release 0.1.0 copies files as root.
        let is_other = |user: &str| !["", "root", "0"].contains(&user);
        let (version, feature) = match task {
            Task::Command(command) if command.session != 0 => (BOXES, "an SSH session"),
            Task::WriteFiles(write) if write.keep_owners => (TASKS, "keeping the owners of files"),
            Task::ReadFiles(v1::ReadFiles { user, .. }) | Task::WriteFiles(v1::WriteFiles { user, .. })
                if is_other(user) =>
            {
                (TASKS, "copying files as another user")
            }
            _ => return Ok(()),
        };
        self.require_version(version, feature).await
    }

    /// Returns `None` if the cluster has at least the version `needed`.
    async fn outdated(&self, needed: u64) -> Result<Option<Outdated>, ClientError> {
        let known = *self.cluster_version.lock();
        if known.is_some_and(|known| known.version >= needed && known.read_at.elapsed() < VERSION_LIFETIME) {
            return Ok(None);
        }
        // Boxing keeps this rare path out of every caller's future.
        Box::pin(self.read_version(needed)).await
    }

    async fn read_version(&self, needed: u64) -> Result<Option<Outdated>, ClientError> {
        let began = Instant::now();
        let mut current_revision = None;
        loop {
            let asked = self.call_at(Kind::SHORT, v1::GetStatusRequest {}, |channel, request| async move {
                crate::transport::stubs::cluster(channel).get_status(request).await
            });
            let Served { server, response: status } = asked.await?;
            let server = self.server(server).address.clone();
            let version = status.cluster_version;
            if version >= needed {
                *self.cluster_version.lock() = Some(KnownVersion { version, read_at: Instant::now() });
                return Ok(None);
            }
            // A lower version counts only from a node that has caught up with a linearizable read.
            let Some(revision) = current_revision else {
                current_revision = Some(self.revision().await?);
                continue;
            };
            if status.header.is_some_and(|header| header.revision >= revision) {
                return Ok(Some(Outdated { server, version, needed }));
            }
            if began.elapsed() >= self.deadline() {
                let message = "cannot read the cluster version, because this node lags behind".to_owned();
                let kind = ServerFailureKind::Unavailable;
                return Err(ClientError::Unreachable(vec![ServerFailure { server, kind, message }]));
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}
