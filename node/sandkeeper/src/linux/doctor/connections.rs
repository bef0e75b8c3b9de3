//! Whether this machine's services can connect to their control nodes.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use sandkeeper_client::v1;

use super::finding::{Finding, Status};
use super::probe::{Probed, Prober};
use super::services::Installation;

const CHECK: &str = "connection";

/// The result of connecting to each address that a service uses.
#[derive(Default)]
pub struct Connections {
    results: BTreeMap<String, Probed<()>>,
    /// The members' addresses, as the agent has learned them.
    learned: BTreeSet<String>,
}

impl Connections {
    pub async fn probe(installation: &Installation, prober: Prober) -> Self {
        let services = || installation.services.iter();
        let learned: BTreeSet<_> = services().flat_map(|service| service.learned.clone()).collect();
        let configured = services().flat_map(|service| service.servers.clone());
        let servers: BTreeSet<_> = configured.chain(learned.clone()).collect();
        let results = join_all(servers.iter().map(|server| prober.connect(server))).await;
        Self { results: servers.into_iter().zip(results).collect(), learned }
    }

    /// `nodes` are the control nodes' own reports, if the cluster was checked.
    pub fn judge(self, nodes: &[v1::GetStatusResponse]) -> Vec<Finding> {
        let reported = nodes.iter().flat_map(|node| &node.members).map(|member| member.api_address.clone());
        let mut members: BTreeSet<_> = reported.collect();
        if members.is_empty() {
            members = self.learned;
        }
        let reaches_any = self.results.values().any(Result::is_ok);
        let judge = |(server, result): (&String, &Probed<()>)| match result {
            Ok(()) => Finding::ok(CHECK, format!("{server} accepts connections")),
            Err(_) if reaches_any && !members.is_empty() && !members.contains(server) => {
                former_member(server)
            }
            Err(error) => Finding::new(
                CHECK,
                if reaches_any { Status::Warning } else { Status::Error },
                format!("cannot connect to the control node at {server}: {error}"),
                "Check the address, and run `sudo sandkeeper doctor` on that machine.",
            ),
        };
        self.results.iter().map(judge).collect()
    }
}

/// Settings keep the address of a node that has moved or left, since a change would restart their service.
pub fn former_member(address: &str) -> Finding {
    let message = format!("{address} does not respond, and no control node has that address now");
    Finding::new(CHECK, Status::Note, message, "The other addresses are used instead.")
}
