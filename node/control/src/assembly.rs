//! Connects the parts of a control node to each other, and spawns their tasks. `server` sets the order.

use std::sync::Arc;

use sandkeeper_control_api::agents::{AgentGate, members, prefetch};
use sandkeeper_control_api::services::convert::Retention;
use sandkeeper_control_api::services::{self, Api, Searcher};
use sandkeeper_control_consensus::clock::{self, ClockMetrics, Clocks};
use sandkeeper_control_consensus::disk;
use sandkeeper_control_consensus::raft::RaftNode;
use sandkeeper_control_consensus::verification::{self, DigestMetrics};
use sandkeeper_control_ingress::pacing::Pacer;
use sandkeeper_control_leader::applier::{VolumeStores, dispatch, losses};
use sandkeeper_control_leader::commands::Commands;
use sandkeeper_control_leader::decider::{self, CommandQueue, DeciderContext, LeaderKnowledge};
use sandkeeper_control_leader::secrets::Secrets;
use sandkeeper_control_leader::sessions::{Sessions, Turns};
use sandkeeper_control_leader::volume_store::StoreTasks;
use sandkeeper_control_leader::waiters::Waiters;
use sandkeeper_control_leader::{time_corrections, versions};
use sandkeeper_control_maintenance::scheduled_backups::ScheduledBackups;
use sandkeeper_control_metrics::Metrics;
use sandkeeper_control_settings::Config;
use sandkeeper_statemachine::VolumeId;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::link::Link;

/// The tasks whose end stops the node, each with the message of its failure.
pub(crate) type Servers = JoinSet<Result<(), String>>;

/// The handles that the components of a control node share.
pub(crate) struct Assembly<'a> {
    pub(crate) config: &'a Config,
    pub(crate) raft: &'a RaftNode,
    pub(crate) api_runtime: &'a Handle,
    /// Is cancelled before Raft stops.
    pub(crate) stop_api: &'a CancellationToken,
    /// Is cancelled after Raft has stopped.
    pub(crate) stop_core: &'a CancellationToken,
    pub(crate) tasks: &'a TaskTracker,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) commands: Commands,
    pub(crate) knowledge: LeaderKnowledge,
    pub(crate) clocks: Clocks,
    pub(crate) sessions: Sessions,
    pub(crate) secrets: Secrets,
    pub(crate) waiters: Waiters,
    pub(crate) volume_waiters: Waiters<VolumeId>,
}

impl Assembly<'_> {
    /// Spawns a task on the calling runtime, which is Raft's. Its panic stops the node.
    fn spawn_beside_raft(&self, name: &'static str, task: impl Future<Output: Send> + Send + 'static) {
        self.tasks.spawn(self.raft.local().fatal.essential(name, task));
    }

    /// Spawns a task on the API's runtime. Its panic stops the node.
    fn spawn_beside_api(&self, name: &'static str, task: impl Future<Output: Send> + Send + 'static) {
        self.tasks.spawn_on(self.raft.local().fatal.essential(name, task), self.api_runtime);
    }

    /// Starts the decider, and the survey of clocks that gives it the time.
    pub(crate) fn start_decider(&self, queue: CommandQueue, servers: &mut Servers) {
        let Self { raft, stop_core, .. } = *self;
        let context = DeciderContext {
            knowledge: self.knowledge.clone(),
            metrics: Arc::clone(&self.metrics),
            clocks: self.clocks.clone(),
            disk: raft.disk_space().clone(),
            cluster_version: raft.local().reads_version,
            secured: raft.security().is_secured(),
        };
        let metrics = ClockMetrics {
            skew_seconds: self.metrics.clock_skew_seconds.clone(),
            time_error_seconds: self.metrics.time_error_seconds.clone(),
        };
        let survey = clock::keep(raft.clone(), self.clocks.clone(), metrics, stop_core.clone());
        self.spawn_beside_raft("the clock survey", survey);

        let decider = decider::supervise(raft.clone(), queue, context, stop_core.clone());
        let stop = stop_core.clone();
        // Run it as a server, so that a panic stops the node. Otherwise it would lead but decide nothing.
        servers.spawn(async move {
            decider.await;
            stop.cancelled().await;
            Ok(())
        });
    }

    /// Starts the tasks that watch disks, versions, time, digests and keys.
    pub(crate) fn start_upkeep(&self) {
        let Self { raft, stop_api, stop_core, .. } = *self;
        self.spawn_beside_raft("the disk space watch", raft.disk_space().clone().watch(stop_core.clone()));
        self.spawn_beside_raft("the disk survey", disk::keep(raft.clone(), stop_core.clone()));
        self.spawn_beside_raft(
            "the cluster version task",
            versions::keep(raft.clone(), self.commands.clone(), stop_core.clone()),
        );
        self.spawn_beside_raft(
            "the corrections of time",
            time_corrections::keep(
                raft.clone(),
                self.clocks.clone(),
                self.commands.clone(),
                stop_core.clone(),
            ),
        );
        let metrics = DigestMetrics {
            confirmed_revision: self.metrics.digest_confirmed_revision.clone(),
            disagreements: self.metrics.digest_disagreements.clone(),
        };
        self.spawn_beside_raft(
            "the digest comparison",
            verification::run(raft.clone(), metrics, stop_api.clone()),
        );
        self.spawn_beside_api(
            "the secrets key reload",
            self.secrets.clone().reload(raft.clone(), stop_api.clone()),
        );
    }

    /// Starts the tasks that feed agents' sessions, and returns what admits those sessions.
    pub(crate) fn start_agent_gate(&self) -> AgentGate {
        let Self { config, raft, stop_api, .. } = *self;
        let (members, following) = members::follow(raft.replica(), stop_api.clone());
        self.spawn_beside_api("the member list task", following);
        let (template_images, following) = prefetch::follow(raft.replica().clone(), stop_api.clone());
        self.spawn_beside_api("the prefetch task", following);
        AgentGate {
            sessions: self.sessions.clone(),
            commands: self.commands.clone(),
            leads: raft.leadership(),
            replica: raft.replica().clone(),
            members,
            template_images,
            knowledge: self.knowledge.clone(),
            metrics: Arc::clone(&self.metrics),
            node: config.name.clone(),
            lost_after: config.lost_after,
            clocks: self.clocks.clone(),
            orphan_grace: config.orphan_grace,
            checkpoint_interval: config.checkpoint_interval,
            turns: Turns::default(),
            stores: VolumeStores::new(config.volume_store.as_ref()),
            secrets: self.secrets.clone(),
            stop: stop_api.clone(),
            tasks: self.tasks.clone(),
        }
    }

    /// Starts the dispatcher, the history index, the detection of lost agents, and the upkeep of the volume store.
    pub(crate) fn start_followers_of_the_state(&self) {
        let Self { config, raft, stop_api, .. } = *self;
        let wakes = dispatch::Wakes {
            sessions: self.sessions.clone(),
            leads: raft.leadership(),
            waiters: self.waiters.clone(),
            volume_waiters: self.volume_waiters.clone(),
            metrics: Arc::clone(&self.metrics),
        };
        let dispatcher =
            dispatch::run(raft.history().clone(), raft.replica().clone(), wakes, stop_api.clone());
        // Run it on the state machine's runtime, so that an irrelevant entry wakes no other thread.
        self.spawn_beside_raft("the dispatcher", dispatcher);
        self.spawn_beside_api("the history index", raft.clone().keep_index());
        let losses = losses::run(
            raft.leadership(),
            raft.replica().clone(),
            self.sessions.clone(),
            self.commands.clone(),
            Arc::clone(&self.metrics),
            config.lost_after,
            stop_api.clone(),
        );
        self.spawn_beside_api("the lost agent detection", losses);
        let store_tasks = StoreTasks {
            raft: raft.clone(),
            commands: self.commands.clone(),
            clocks: self.clocks.clone(),
            metrics: Arc::clone(&self.metrics),
            config: config.clone(),
            knowledge: self.knowledge.clone(),
        };
        self.spawn_beside_api("the volume store task", store_tasks.run(stop_api.clone()));
    }

    /// Returns the pacer of bulk data, whose rate the probes set.
    pub(crate) fn start_link_probes(&self) -> Pacer {
        let pacer = Pacer::default();
        let link = Link {
            raft: self.raft.clone(),
            sessions: self.sessions.clone(),
            pacer: pacer.clone(),
            metrics: Arc::clone(&self.metrics),
        };
        // On Raft's runtime, a probe sees the delay that Raft sees, and not that of the API's threads.
        self.spawn_beside_raft(
            "the link probes",
            self.stop_api.clone().run_until_cancelled_owned(link.watch()),
        );
        pacer
    }

    pub(crate) fn api(&self, pacer: Pacer, searcher: Searcher) -> Api {
        let config = self.config;
        Api::new(services::Parts {
            pacer,
            raft: self.raft.clone(),
            clocks: self.clocks.clone(),
            commands: self.commands.clone(),
            sessions: self.sessions.clone(),
            metrics: Arc::clone(&self.metrics),
            retention: Retention {
                caller: config.request_retention,
                server: config.server_request_retention,
            },
            volume_retention: config.volume_retention,
            secrets: self.secrets.clone(),
            issuing: services::Issuing::new(config),
            upload_timeout: config.upload_timeout,
            user_limits: config.user_limits.clone(),
            activity_needs_grants: config.activity_needs_grants,
            index_agents: config.index_agents.clone(),
            backups: config.backups.clone(),
            searcher,
            waiters: self.waiters.clone(),
            volume_waiters: self.volume_waiters.clone(),
            stop: self.stop_api.clone(),
        })
    }

    pub(crate) fn start_backups(&self, api: &Api) {
        let backups = ScheduledBackups {
            own: self.config.backups.clone(),
            raft: self.raft.clone(),
            api: api.clone(),
            commands: self.commands.clone(),
            clocks: self.clocks.clone(),
            metrics: Arc::clone(&self.metrics),
        };
        self.spawn_beside_api("the backup schedule", backups.run(self.stop_api.clone()));
    }
}
