//! I20: probes of a cluster whose majority is connected. Each asks for something, and checks that it happens within a bound.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use sandkeeper_client::v1::{self, Phase};
use sandkeeper_client::{Client, Code};
use tokio::time::Instant;

use super::checks::{true_time, until};
use super::oracle::Oracle;
use super::rig::Rig;
use super::violation::{Breach, Invariant};
use super::workload::{DOOMED, PAIR, QUIET};
use crate::{Api, by_id, shell};

/// The cluster only slews an error of up to 5 s. The rest is for the time that a call takes.
const TIME_TOLERANCE: Duration = Duration::from_secs(7);
/// The simulator's clocks drift by up to this share.
const DRIFT: f64 = 0.01;
const LONG_TTL: Duration = Duration::from_hours(1);
const SHORT_TTL: Duration = Duration::from_millis(300);
/// The `--lost-after` of campaigns and of the simulator.
const LOST_AFTER: Duration = Duration::from_secs(2);
/// A leader measures its disk, surveys the others, and hands over in this time.
const HAND_OVER: Duration = Duration::from_secs(10);
/// Placement spreads sandboxes, so a dead agent would get some of these.
const CREATES: u64 = 4;

/// Probes a cluster, and reports to its oracle.
pub struct Probes<'a> {
    oracle: &'a Oracle,
    client: Client,
    within: Duration,
}

impl<'a> Probes<'a> {
    /// `within` is the time limit for recovery on this machine.
    pub fn new(oracle: &'a Oracle, apis: &[Api], within: Duration) -> Self {
        Self { oracle, client: Api::client(apis, within), within }
    }

    /// The probes of a campaign.
    pub fn of(rig: &'a Rig) -> Self {
        Self::new(&rig.oracle, &rig.apis(), rig.within)
    }

    /// The cluster's time is the true time, and a TTL ends on time.
    pub async fn time_is_right(&self) {
        self.report(Box::pin(self.check_time()).await);
    }

    /// Waits until both agents of [`PAIR`] can take work.
    pub async fn pair_is_ready(&self) {
        let is_ready = async || {
            let agents = self.client.list_agents(v1::ReadOptions::default()).await?.agents;
            let ready =
                agents.iter().filter(|agent| agent.status() == v1::AgentStatus::Ready && agent.connected);
            ensure!(ready.filter(|agent| agent.pool == PAIR).count() == 2, "the pool {PAIR} is not ready");
            Ok(())
        };
        self.report(until(Instant::now() + 2 * self.within, is_ready).await);
    }

    /// [`DOOMED`] has just been killed. New work runs on the other agent, and it becomes LOST.
    pub async fn dead_agent_is_avoided(&self) {
        self.report(Box::pin(self.check_dead_agent()).await);
    }

    /// The disk of the leader has just become low, and another voter takes over.
    pub async fn leader_hands_over(&self, leader: &str) {
        let has_handed_over = async || {
            let now = self.client.status().await?.leader;
            ensure!(!now.is_empty() && now != leader, "{leader} still leads with a low disk");
            Ok(())
        };
        self.report(until(Instant::now() + HAND_OVER + self.within, has_handed_over).await);
    }

    fn report(&self, result: anyhow::Result<()>) {
        let breach = |error| Breach::of(Invariant::Timely, format!("{error:#}"));
        self.oracle.checked(Invariant::Timely, result.map_err(breach));
    }

    async fn create(&self, pool: &str, mode: v1::Mode, number: u64) -> anyhow::Result<String> {
        let name = format!("{pool}-{}-{number}", self.oracle.now().as_micros());
        let request = v1::CreateSandboxRequest {
            namespace: "probes".to_owned(),
            request_id: name.clone(),
            pool_ref: pool.to_owned(),
            mode: mode.into(),
            ..shell(&name, "sleep 7200")
        };
        let created = self.client.create(request).await.with_context(|| format!("cannot create {name}"))?;
        Ok(created.sandbox.unwrap_or_default().sandbox_id)
    }

    /// Returns the new expiry time.
    async fn set_ttl(&self, id: &str, ttl: Duration) -> anyhow::Result<i64> {
        let request = v1::UpdateSandboxRequest {
            r#ref: Some(by_id(id)),
            update_mask: Some(prost_types::FieldMask { paths: vec!["ttl".to_owned()] }),
            ttl: ttl.try_into().ok(),
            ..Default::default()
        };
        Ok(self.client.update(request).await?.sandbox.unwrap_or_default().expire_time)
    }

    async fn check_time(&self) -> anyhow::Result<()> {
        let id = self.create(QUIET, v1::Mode::Fast, 0).await?;
        let is_right = async || {
            let expires = self.set_ttl(&id, LONG_TTL).await?;
            let error = (expires - true_time()) as f64 / 1e9 - LONG_TTL.as_secs_f64();
            let tolerance = TIME_TOLERANCE + self.oracle.now().mul_f64(DRIFT);
            ensure!(error.abs() <= tolerance.as_secs_f64(), "the cluster's time is off by {error:.1} s");
            Ok(())
        };
        until(Instant::now() + self.within, is_right).await?;
        self.set_ttl(&id, SHORT_TTL).await?;
        let has_ended = async || {
            match self.client.get(by_id(&id), v1::ReadOptions::default()).await {
                Err(error) if error.code() == Some(Code::NotFound) => {}
                found => {
                    let phase = found?.sandbox.unwrap_or_default().phase();
                    ensure!(
                        phase == Phase::Terminating,
                        "{id} is {phase:?} long after its TTL of {SHORT_TTL:?}"
                    );
                }
            }
            Ok(())
        };
        until(Instant::now() + SHORT_TTL + self.within, has_ended).await
    }

    async fn check_dead_agent(&self) -> anyhow::Result<()> {
        let killed = Instant::now();
        // Before the leader sees the connection close, it may still send work there.
        let is_noticed = async || {
            let agents = self.client.list_agents(v1::ReadOptions::default()).await?.agents;
            let is_connected = agents.iter().any(|agent| agent.agent_id == DOOMED && agent.connected);
            ensure!(!is_connected, "{DOOMED} is dead, but still connected");
            Ok(())
        };
        until(killed + self.within, is_noticed).await?;
        let creates = (0..CREATES).map(|number| self.create(PAIR, v1::Mode::Strong, number));
        for id in try_join_all(creates).await.context("work did not avoid a dead agent")? {
            self.client
                .terminate(v1::TerminateSandboxRequest { r#ref: Some(by_id(&id)), ..Default::default() })
                .await?;
        }
        let is_lost = async || {
            let agents = self.client.list_agents(v1::ReadOptions::default()).await?.agents;
            let is_lost = agents
                .iter()
                .any(|agent| agent.agent_id == DOOMED && agent.status() == v1::AgentStatus::Lost);
            ensure!(is_lost, "{DOOMED} is not LOST {:?} after its death", killed.elapsed());
            Ok(())
        };
        until(killed + LOST_AFTER + self.within, is_lost).await
    }
}
