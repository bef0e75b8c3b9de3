//! The checks that must hold after every event.

use std::collections::BTreeMap;

use anyhow::ensure;
use sandkeeper_client::v1;

use super::report::Report;
use super::rig::{Rig, TIMEOUT};

/// The largest page of sandboxes.
const PAGE: u32 = 5_000;

/// Checks that all sandboxes are RUNNING, that the nodes have equal digests, and that each node's view of each agent's
/// capacity is the sum of its sandboxes' resources.
pub async fn check_state(rig: &Rig) -> anyhow::Result<()> {
    rig.cluster.wait_identical().await;
    let sums = sum_allocations(rig).await?;
    let sandboxes: u64 = sums.values().map(|sum| sum.slots).sum();
    ensure!(sandboxes == rig.filled, "{sandboxes} sandboxes are listed instead of {}", rig.filled);
    let local = v1::ReadOptions { consistency: v1::Consistency::Local.into(), min_revision: 0 };
    for node in rig.cluster.running() {
        let agents = rig.cluster.client_of(&[node]).with_deadline(TIMEOUT).list_agents(local).await?.agents;
        ensure!(agents.len() as u64 == rig.agents(), "n{node} has {} agents", agents.len());
        for agent in agents {
            let sum = sums.get(&agent.agent_id).copied().unwrap_or_default();
            let allocated = agent.allocated.unwrap_or_default();
            ensure!(
                allocated == sum,
                "n{node} has {allocated:?} on {}, but the sum is {sum:?}",
                agent.agent_id
            );
        }
    }
    Ok(())
}

/// Reads every sandbox, and adds up the resources on each agent.
async fn sum_allocations(rig: &Rig) -> anyhow::Result<BTreeMap<String, v1::Capacity>> {
    let client = rig.cluster.client_of(&[rig.cluster.follower().await]).with_deadline(TIMEOUT);
    let mut sums = BTreeMap::<_, v1::Capacity>::new();
    let mut request = v1::ListSandboxesRequest { page_size: PAGE, ..Default::default() };
    loop {
        let page = client.list(request.clone()).await?;
        for sandbox in page.sandboxes {
            ensure!(sandbox.phase() == v1::Phase::Running, "{} is {:?}", sandbox.name, sandbox.phase());
            let resources = sandbox.resources.unwrap_or_default();
            let sum = sums.entry(sandbox.agent_id).or_default();
            sum.slots += 1;
            sum.cpu_millis += resources.cpu_millis().cast_unsigned();
            sum.memory_bytes += resources.memory_bytes().cast_unsigned();
        }
        if page.next_page_token.is_empty() {
            return Ok(sums);
        }
        request.page_token = page.next_page_token;
    }
}

/// Records a violation if a healthy agent has become LOST since the last check.
pub async fn check_losses(rig: &Rig, report: &mut Report, event: &str) -> anyhow::Result<()> {
    let counts = rig.losses.counts(v1::EventType::AgentLost).await?;
    let wrong: u64 = counts.iter().map(|(agent, count)| count - u64::from(rig.cut_off.contains(agent))).sum();
    if wrong > report.wrong_losses {
        report.add_violation(format!(
            "{} healthy agents became LOST by the end of \"{event}\"",
            wrong - report.wrong_losses
        ));
        report.wrong_losses = wrong;
    }
    Ok(())
}
