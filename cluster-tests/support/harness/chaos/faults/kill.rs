//! SIGKILL of control nodes.

use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use sandkeeper_client::v1;
use tokio::time::{Instant, sleep};

use super::Fault;
use super::fsync::Slow;
use crate::by_id;
use crate::chaos::rig::Rig;
use crate::chaos::workload::QUIET;

/// How long a client waits for the next leader.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Which nodes are killed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Target {
    Leader,
    Follower,
    All,
}

/// Kills and restarts nodes.
pub(super) struct Kill {
    whom: Target,
    gone: bool,
    /// The preceding disk fault, if any.
    slow: Option<Slow>,
}

impl Kill {
    pub(super) fn of(whom: Target) -> Self {
        Self { whom, gone: false, slow: None }
    }

    /// Kills all nodes while their disks are slow, so many writes are in flight.
    pub(super) fn all_with_slow_disks() -> Self {
        Self { whom: Target::All, gone: false, slow: Some(Slow::everywhere()) }
    }
}

impl Fault for Kill {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            let whom = match self.whom {
                Target::Leader => vec![rig.leader().await],
                Target::Follower => vec![rig.follower().await],
                Target::All => rig.shuffled_nodes(),
            };
            if let Some(slow) = &mut self.slow {
                slow.inject(rig).await?;
                let meanwhile = rig.some_time(300..1_500);
                sleep(meanwhile).await;
            }
            let began = Instant::now();
            self.gone = rig.kill(&whom);
            if let Target::Leader = self.whom {
                failover(rig, began).await;
            }
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        async move {
            let slow = match &mut self.slow {
                Some(slow) => slow.heal(rig).await?,
                None => true,
            };
            rig.start_missing();
            Ok(self.gone && slow)
        }
        .boxed_local()
    }
}

/// Measures the time from the leader's kill until a create is acknowledged.
async fn failover(rig: &mut Rig, began: Instant) {
    let alive = rig.running();
    let client = rig.cluster.client_of(&alive).with_deadline(TIMEOUT);
    let request = v1::CreateSandboxRequest {
        namespace: "failover".to_owned(),
        name: format!("after-{}", rig.failovers.len()),
        pool_ref: QUIET.to_owned(),
        command: vec!["true".to_owned()],
        ..v1::CreateSandboxRequest::default()
    };
    match client.create(request).await {
        Ok(answer) => {
            rig.failovers.push(began.elapsed().as_secs_f64() * 1_000.0);
            let id = answer.sandbox.unwrap_or_default().sandbox_id;
            let end = v1::TerminateSandboxRequest {
                r#ref: Some(by_id(&id)),
                ..v1::TerminateSandboxRequest::default()
            };
            // A leftover sandbox is harmless.
            let _ = client.terminate(end).await;
        }
        Err(error) => rig.oracle.remark(&format!("no failover: {error}")),
    }
}
