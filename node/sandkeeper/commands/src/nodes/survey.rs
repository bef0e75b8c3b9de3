//! Matches the members of a cluster with the nodes that responded.
//!
//! An address proves nothing: it may lead to a balancer, to the caller's own machine or to another cluster. A member
//! counts as reached only if a response carries its node ID, whichever address that response came from.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::{ClientError, v1};

use super::probe::{self, Given, Probe, Responder};
use super::problem::{Kind, Problem};

/// Advertised addresses are asked in this many rounds, because the first round may reveal a newer membership.
const ROUNDS: usize = 2;

/// One control node's response.
#[derive(Clone)]
pub struct NodeResponse<T> {
    /// The address at which it responded, or else its advertised address.
    pub server: String,
    /// Its name, or its address if there is no cluster yet.
    pub name: String,
    /// The response, or why there is none.
    pub result: Result<T, NodeError>,
}

/// Why a node has given no response, in one line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeError(pub String);

impl fmt::Display for NodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Every member of the cluster, including those that are not in `--servers`.
pub struct Survey {
    /// The members by name. If there is no cluster yet, the addresses in `--servers`.
    pub nodes: Vec<NodeResponse<Responder>>,
    /// Whether the nodes have formed a cluster.
    pub has_cluster: bool,
    /// What is wrong with the addresses, and which nodes did not respond.
    pub problems: Vec<Problem>,
    /// How long each node gets to respond.
    pub timeout: Duration,
}

impl Survey {
    /// Asks the addresses in `--servers`, and then those that the members advertise.
    pub async fn take(context: &Context) -> Result<Self, CliError> {
        let mut found = Given::probe(context).await?;
        let given = found.probes.len();
        for _ in 0..ROUNDS {
            let addresses = members(&found).iter().map(|member| member.api_address.as_str());
            let unasked: BTreeSet<_> =
                addresses.filter(|address| probe_at(&found, address).is_none()).collect();
            context.warn_of_plain_token(unasked.iter().copied());
            let probes = probe::all(&context.client, unasked, found.timeout).await;
            found.probes.extend(probes);
        }
        Ok(Self::from_probes(&found, given))
    }

    /// Fails if the nodes named no members because the caller may not see them.
    pub async fn require_members(&self, context: &Context) -> Result<(), CliError> {
        if self.is_reduced() {
            context.client.list_members(v1::ReadOptions::default()).await?;
        }
        Ok(())
    }

    /// Whether the nodes sent a reduced status, without node IDs, because the caller is limited to a namespace.
    pub fn is_reduced(&self) -> bool {
        self.nodes.iter().flat_map(|node| &node.result).any(|node| node.status.node_id.is_empty())
    }

    /// The first `given` probes are those of `--servers`.
    fn from_probes(found: &Given, given: usize) -> Self {
        let mut members = members(found).to_vec();
        let given = &found.probes[..given];
        members.sort_by(|a, b| a.name.cmp(&b.name));
        let has_cluster = !members.is_empty();
        let mut survey =
            Self { nodes: Vec::new(), has_cluster, problems: Vec::new(), timeout: found.timeout };
        for member in &members {
            survey.add_member(member, found);
        }
        for probe in given.iter().filter(|probe| members.iter().all(|it| it.api_address != probe.address)) {
            survey.add_given(probe, &members, found);
        }
        if !has_cluster {
            let message = "there is no cluster yet: the nodes are waiting for their peers (see --join and \
                --bootstrap-expect).";
            survey.problems.push(Problem::for_cluster(Kind::NoCluster, message));
        }
        survey
    }

    fn add_member(&mut self, member: &v1::Member, found: &Given) {
        let name = &member.name;
        let address = &member.api_address;
        // The member's own address comes first, because a given one may be a balancer.
        let reached = probe_at(found, address).into_iter().chain(&found.probes).find_map(|probe| {
            let node = probe.result.as_ref().ok().filter(|node| is_member(node, member, found))?;
            Some((probe.address.clone(), Ok(node.clone())))
        });
        let problem = match probe_at(found, address).map(|probe| &probe.result) {
            Some(Ok(node)) if is_member(node, member, found) => None,
            Some(Ok(node)) => {
                Some((Kind::WrongNode, format!("{} responded instead", node.describe(&found.cluster_id))))
            }
            Some(Err(error @ ClientError::Config(_))) => Some((Kind::InvalidAddress, probe::reason(error))),
            // The advertised address may be meant for another network than the caller's.
            _ if reached.is_some() => None,
            Some(Err(error)) => Some((Kind::Unreachable, probe::reason(error))),
            None => Some((Kind::Unreachable, "it has only just joined".to_owned())),
        };
        if let Some((kind, why)) = &problem {
            let message = match kind {
                Kind::Unreachable => format!("{name} did not respond at {address}: {why}."),
                _ => format!("{name} advertises {address}: {why}. Check its --advertise-api."),
            };
            self.problems.push(Problem::for_node(*kind, name, message));
        }
        let why = problem.map_or_default(|(_, why)| why);
        let (server, result) = reached.unwrap_or_else(|| (address.clone(), Err(NodeError(why))));
        self.nodes.push(NodeResponse { server, name: name.clone(), result });
    }

    /// Accounts for an address in `--servers` that no member advertises.
    fn add_given(&mut self, probe: &Probe, members: &[v1::Member], found: &Given) {
        let address = &probe.address;
        let result = probe.result.as_ref().map_err(probe::reason);
        match &result {
            Err(why) => {
                let message = format!("{address} in --servers did not respond: {why}.");
                self.problems.push(Problem::for_node(Kind::Unreachable, address, message));
            }
            Ok(node) if self.has_cluster && !members.iter().any(|member| is_member(node, member, found)) => {
                self.problems.push(probe::stray(address, node, &found.cluster_id));
            }
            Ok(_) => {}
        }
        if !self.has_cluster {
            let server = address.clone();
            let name = address.clone();
            self.nodes.push(NodeResponse { server, name, result: result.cloned().map_err(NodeError) });
        }
    }
}

/// The membership according to the cluster's most up-to-date node. An isolated or removed node has an old one.
fn members(found: &Given) -> &[v1::Member] {
    let nodes = found.probes.iter().flat_map(|probe| &probe.result);
    let statuses = nodes.filter(|node| !node.is_foreign(&found.cluster_id)).map(|node| &node.status);
    let newest = statuses.max_by_key(|it| (!it.members.is_empty(), it.state != "removed", it.applied_index));
    newest.map_or(&[], |status| &status.members)
}

fn probe_at<'a>(found: &'a Given, address: &str) -> Option<&'a Probe> {
    found.probes.iter().find(|probe| probe.address == address)
}

fn is_member(node: &Responder, member: &v1::Member, found: &Given) -> bool {
    node.status.node_id == member.node_id && !node.is_foreign(&found.cluster_id)
}

#[cfg(test)]
mod tests {
    use sandkeeper_client::Client;

    use super::*;

    /// The response at `address` of node `name`, which knows these members and their advertised addresses.
    fn response(address: &str, name: &str, applied_index: u64, members: &[(&str, &str)]) -> Probe {
        let member = |(name, address): &(&str, &str)| v1::Member {
            node_id: format!("id-{name}"),
            name: (*name).to_owned(),
            api_address: (*address).to_owned(),
            ..Default::default()
        };
        let status = v1::GetStatusResponse {
            header: Some(v1::ResponseHeader { node: name.to_owned(), ..Default::default() }),
            cluster_id: "ours".to_owned(),
            node_id: format!("id-{name}"),
            applied_index,
            members: members.iter().map(member).collect(),
            ..Default::default()
        };
        let client = Client::builder().servers([address]).build().unwrap();
        Probe { address: address.to_owned(), result: Ok(Responder { client, status }) }
    }

    /// Each node's name and whether it responded.
    type Reached = Vec<(String, bool)>;

    fn survey(probes: Vec<Probe>) -> (Reached, Vec<(Kind, String)>) {
        let survey =
            Survey::from_probes(&Given { probes, cluster_id: "ours".to_owned(), timeout: Duration::ZERO }, 1);
        (
            survey.nodes.into_iter().map(|node| (node.name, node.result.is_ok())).collect(),
            survey.problems.into_iter().map(|problem| (problem.kind, problem.node)).collect(),
        )
    }

    #[tokio::test]
    async fn an_invalid_address_affects_only_its_member() {
        let mut probes = vec![response("a:1", "n1", 5, &[("n1", "a:1"), ("n2", "no port")])];
        let client = Client::builder().servers(["a:1"]).build().unwrap();
        probes.extend(probe::all(&client, ["no port"], Duration::ZERO).await);
        let (nodes, problems) = survey(probes);
        assert_eq!(nodes, [("n1".to_owned(), true), ("n2".to_owned(), false)]);
        assert_eq!(problems, [(Kind::InvalidAddress, "n2".to_owned())]);
    }

    #[tokio::test]
    async fn the_newest_membership_counts() {
        let stale = response("a:1", "n1", 5, &[("n1", "a:1"), ("n2", "b:1")]);
        let (nodes, problems) = survey(vec![stale, response("b:1", "n2", 9, &[("n2", "b:1")])]);
        assert_eq!(nodes, [("n2".to_owned(), true)]);
        assert_eq!(problems, [(Kind::WrongNode, "a:1".to_owned())]);
    }
}
