//! The volume flags of `create` and `run`, and the create call that waits for a volume's previous holder.

use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use sandkeeper_cli_base::parse;
use sandkeeper_client::{Client, ClientError, Reason, v1};
use tokio::time::Instant;

/// How long a create waits for terminating sandboxes to release its volumes.
const RELEASE_TIMEOUT: Duration = Duration::from_mins(2);

/// The flags that give a sandbox volumes.
#[derive(Args, Debug)]
#[group(id = "mounts", multiple = true)]
pub struct MountArgs {
    /// Mount a named volume (see `sandkeeper volume create`), read-only with :ro; repeatable
    #[arg(long = "volume", value_name = "NAME:/PATH[:ro]", value_parser = parse::mount, help_heading = "Volumes")]
    volumes: Vec<v1::VolumeMount>,
    /// Create a volume at /home/agent. It survives a stop or a move, and is deleted with the sandbox
    #[arg(long, help_heading = "Volumes")]
    home: bool,
    /// Size of the home; implies --home [default: the snapshot's size, or 5GiB]
    #[arg(long, value_name = "SIZE", value_parser = parse::volume_size, help_heading = "Volumes")]
    home_size: Option<u64>,
    /// Create the home from this volume snapshot; implies --home
    #[arg(long, value_name = "SNAPSHOT", value_parser = NonEmptyStringValueParser::new(), help_heading = "Volumes")]
    home_from: Option<String>,
    /// Put the container's writable layer on a volume of this size. It survives a stop or a move, and is deleted with
    /// the sandbox
    #[arg(long, value_name = "SIZE", value_parser = parse::volume_size, help_heading = "Volumes")]
    disk: Option<u64>,
}

impl MountArgs {
    /// Adds the volumes to the request.
    pub fn fill(self, request: &mut v1::CreateSandboxRequest) {
        let has_home = self.home || self.home_size.is_some() || self.home_from.is_some();
        request.volumes = self.volumes;
        request.home = has_home.then(|| v1::OwnedVolume {
            size_bytes: self.home_size.unwrap_or_default(),
            from_snapshot: self.home_from.unwrap_or_default(),
        });
        request.disk = self.disk.map(|size_bytes| v1::OwnedVolume { size_bytes, ..Default::default() });
    }
}

/// Creates a sandbox. If a terminating sandbox still holds one of its volumes, waits until that sandbox is gone, so
/// that one job can directly follow another.
pub async fn create_when_released(
    client: &Client,
    request: v1::CreateSandboxRequest,
) -> Result<v1::CreateSandboxResponse, ClientError> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        let error = match client.create(request.clone()).await {
            Ok(created) => return Ok(created),
            Err(error) => error,
        };
        let Some(sandbox_id) = terminating_holder(&error) else { return Err(error) };
        let waiting = client.with_deadline(deadline.saturating_duration_since(Instant::now()));
        if waiting.wait(v1::SandboxRef { sandbox_id, ..Default::default() }, [v1::Phase::Gone]).await.is_err()
        {
            // The refusal names the volume and its holder, which says more than a timeout.
            return Err(error);
        }
    }
}

/// The ID of the sandbox that caused a refusal, if that sandbox is about to release the volume.
fn terminating_holder(error: &ClientError) -> Option<String> {
    let refusal = error.refusal().filter(|refusal| refusal.known_reason() == Reason::VolumeInUse)?;
    let phase = refusal.details.get("holder_phase")?;
    refusal.details.get("holder_id").filter(|_| phase == "TERMINATING").cloned()
}
