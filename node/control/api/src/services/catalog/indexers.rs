//! Assigns images to the agents that this node's settings name, and tells every agent its assignments.
//!
//! Every node does this. An assignment is in the state, so the nodes need not agree on their settings.

use std::collections::BTreeMap;
use std::time::Duration;

use sandkeeper_control_wire::cluster_image;
use sandkeeper_proto::v1::{self, server_message};
use sandkeeper_statemachine::{Actor, AgentId, CatalogAction, ClusterImage, IndexAction, State};
use tokio::time::sleep;

use crate::services::Api;

const INTERVAL: Duration = Duration::from_millis(500);
/// An agent indexes one image at a time, and has its next one already.
const IMAGES_PER_AGENT: usize = 2;
/// The most assignments of one round, and the most images in one message.
const MAX_BATCH: usize = 64;

type Assignments = BTreeMap<AgentId, Vec<v1::ClusterImage>>;

/// The list that an agent last got, and in which of its sessions.
#[derive(PartialEq)]
struct Sent {
    connection: (u64, u64),
    images: Vec<v1::ClusterImage>,
}

fn assignments(state: &State) -> Assignments {
    let mut assignments = Assignments::new();
    for (image, agent) in state.indexing() {
        let images = assignments.entry(agent.clone()).or_default();
        images.extend((images.len() < MAX_BATCH).then(|| cluster_image(image)));
    }
    assignments
}

impl Api {
    /// Runs until the node stops.
    pub(in crate::services) async fn assign_indexing(self) {
        let replica = self.parts().raft.replica();
        let mut sent = BTreeMap::new();
        let rounds = async {
            loop {
                sleep(INTERVAL).await;
                for (image, agent) in replica.look(|view| self.new_assignments(&view.state)) {
                    let action = CatalogAction::Index(image.digest, IndexAction::Assign(agent));
                    if let Err(status) = self.change_catalog(&Actor::Leader, &image.namespace, action).await {
                        tracing::debug!(%status, "cannot assign the indexing of an image; will retry");
                        break;
                    }
                }
                self.send_assignments(replica.look(|view| assignments(&view.state)), &mut sent);
            }
        };
        self.parts().stop.run_until_cancelled(rounds).await;
    }

    fn new_assignments(&self, state: &State) -> Vec<(ClusterImage, AgentId)> {
        let named = &self.parts().index_agents;
        if named.is_empty() || state.images_to_index().next().is_none() {
            return Vec::new();
        }
        let assigned = assignments(state);
        let sessions = self.parts().sessions.all();
        let mut agents: Vec<_> = sessions.iter().map(|session| &session.spec.agent_id).collect();
        agents.retain(|agent| named.contains(agent) && state.can_index(agent));
        // All nodes then make the same choice. The same agents also get most images, and know their base layers.
        agents.sort();
        let turns = agents.into_iter().flat_map(|agent| {
            std::iter::repeat_n(
                agent,
                IMAGES_PER_AGENT.saturating_sub(assigned.get(agent).map_or(0, Vec::len)),
            )
        });
        turns
            .zip(state.images_to_index())
            .take(MAX_BATCH)
            .map(|(agent, image)| (image.clone(), agent.clone()))
            .collect()
    }

    fn send_assignments(&self, mut assignments: Assignments, sent: &mut BTreeMap<AgentId, Sent>) {
        // An agent whose last assignment has ended gets an empty list.
        for agent in sent.keys() {
            assignments.entry(agent.clone()).or_default();
        }
        for (agent, images) in assignments {
            let Some(session) = self.parts().sessions.get(&agent) else {
                sent.remove(&agent);
                continue;
            };
            let list = Sent { connection: (session.spec.incarnation.start, session.number), images };
            if sent.get(&agent) == Some(&list) {
                continue;
            }
            let body = v1::IndexImages { agent_id: agent.to_string(), images: list.images.clone() };
            let body = Some(server_message::Body::IndexImages(body));
            if session
                .outbox
                .try_send(Ok(v1::ServerMessage { body, ..v1::ServerMessage::default() }))
                .is_err()
            {
                continue;
            }
            if list.images.is_empty() {
                sent.remove(&agent);
            } else {
                sent.insert(agent, list);
            }
        }
    }
}
