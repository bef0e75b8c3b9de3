//! Probes this node's link, and sets the rate of bulk data from its delay.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join;
use futures::stream::FuturesUnordered;
use sandkeeper_control_consensus::raft::RaftNode;
use sandkeeper_control_ingress::pacing::{Governor, Pacer, Probe};
use sandkeeper_control_leader::sessions::{Session, Sessions};
use sandkeeper_control_log::raft_types::NodeId;
use sandkeeper_control_metrics::Metrics;
use sandkeeper_proto::internal::ClockRequest;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

/// The least time between two rounds of probes, and the most while no data moves.
const INTERVAL: Duration = Duration::from_millis(20);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the paths are probed before they are chosen again.
const PATHS_LIFETIME: Duration = Duration::from_secs(2);
/// If no path has responded by then, all count as this slow.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a round waits for further paths after a delayed one. A silent machine must not slow it down.
const FURTHER_WAIT: Duration = Duration::from_millis(60);
/// The most paths in a round.
const PATHS: usize = 3;
/// A timer expires so long after the start of a round, to show how long this thread waits for a CPU meanwhile.
const TIMER: Duration = Duration::from_millis(1);
/// A round trip wakes a thread at each end. The other machine is taken to be as busy as this one.
const WAKE_UPS: u32 = 2;

/// Another machine that responds to probes.
enum Path {
    Member { id: NodeId, address: String },
    Agent(Arc<Session>),
}

/// The handles that a node needs to probe its network link and pace bulk data.
pub(crate) struct Link {
    pub(crate) raft: RaftNode,
    pub(crate) sessions: Sessions,
    pub(crate) pacer: Pacer,
    pub(crate) metrics: Arc<Metrics>,
}

impl Link {
    /// Runs until the future is dropped.
    pub(crate) async fn watch(self) {
        let mut governor = Governor::default();
        let mut is_idle = true;
        loop {
            let paths = self.paths();
            let names: Vec<_> = paths.iter().map(Path::name).collect();
            governor.retain(|name| names.iter().any(|probed| probed == name));
            let chosen = Instant::now();
            while chosen.elapsed() < PATHS_LIFETIME {
                let began = Instant::now();
                let round = self.round(&paths, &governor, is_idle);
                let (probes, late_in_round) = join(round, lateness_at(began + TIMER)).await;
                let rate = governor.update(Instant::now(), &probes, self.pacer.take_bytes());
                self.pacer.limit(rate);
                self.pacer.expect_cpu_delay(governor.cpu_delay());
                self.metrics.bulk_rate_limit.set(rate.map_or(0, u64::cast_signed));
                let next = began + if paths.is_empty() { PATHS_LIFETIME } else { INTERVAL };
                let late_after_round = lateness_at(next.max(Instant::now())).await;
                governor.add_local(WAKE_UPS * late_in_round.max(late_after_round));
                is_idle = timeout(IDLE_INTERVAL, self.pacer.moved()).await.is_err();
            }
        }
    }

    /// Other members, and agents if there are too few. One agent alone would not show whose link is slow.
    fn paths(&self) -> Vec<Path> {
        let own_host = host_of(&self.raft.local().member.peer_address);
        let is_remote = |host: &str| host != own_host && host != "localhost" && !is_loopback(host);
        let members =
            self.raft.members().into_iter().filter(|(_, member)| is_remote(host_of(&member.peer_address)));
        let members = members.map(|(id, member)| Path::Member { id, address: member.peer_address });
        let mut paths: Vec<_> = members.take(PATHS).collect();
        if paths.len() < 2 {
            let agents = self.sessions.all().into_iter().filter(|session| {
                let is_far =
                    session.remote.is_some_and(|remote| is_remote(&remote.ip().to_canonical().to_string()));
                is_far && session.spec.host != own_host && session.responds_to_pings()
            });
            let mut agents = Vec::from_iter(agents);
            // A busy agent responds late on any link.
            agents.sort_by_cached_key(|session| session.is_busy());
            paths.extend(agents.into_iter().take(PATHS - paths.len()).map(Path::Agent));
        }
        if matches!(paths[..], [Path::Agent(_)]) { Vec::new() } else { paths }
    }

    /// Probes all paths at once, until one shows that there is no queue. While few bytes move, this waits for all of them,
    /// so that each has a shortest round trip.
    async fn round(&self, paths: &[Path], governor: &Governor, is_idle: bool) -> Vec<Probe> {
        let mut deadline = Instant::now() + ROUND_TIMEOUT;
        let mut pending: FuturesUnordered<_> = paths.iter().map(|path| self.probe(path)).collect();
        let mut probes = Vec::new();
        loop {
            match timeout_at(deadline, pending.next()).await {
                Ok(Some(Some(probe))) => probes.push(probe),
                Ok(Some(None)) => continue,
                Err(_) if probes.is_empty() => {
                    return paths
                        .iter()
                        .map(|path| Probe { path: path.name(), round_trip: ROUND_TIMEOUT })
                        .collect();
                }
                Ok(None) | Err(_) => return probes,
            }
            if !is_idle {
                if probes.iter().any(|probe| governor.is_clear(probe)) {
                    return probes;
                }
                deadline = deadline.min(Instant::now() + FURTHER_WAIT);
            }
        }
    }

    /// `None`: the other end has refused it.
    async fn probe(&self, path: &Path) -> Option<Probe> {
        let sent = Instant::now();
        match path {
            Path::Member { id, address } => {
                self.raft.peers().client(address, Some(*id)).ok()?.clock(ClockRequest {}).await.ok()?;
            }
            Path::Agent(session) => {
                session.ping(String::new(), sent + 2 * ROUND_TIMEOUT).await?;
            }
        }
        Some(Probe { path: path.name(), round_trip: sent.elapsed() })
    }
}

impl Path {
    fn name(&self) -> String {
        match self {
            Self::Member { address, .. } => address.clone(),
            Self::Agent(session) => session.connection_id.clone(),
        }
    }
}

/// Sleeps until `due`, and returns how much later it has woken.
async fn lateness_at(due: Instant) -> Duration {
    sleep_until(due).await;
    due.elapsed()
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

fn is_loopback(host: &str) -> bool {
    host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}
