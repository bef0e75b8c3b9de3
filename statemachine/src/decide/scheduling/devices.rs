//! Rejects a request for devices that no agent could ever satisfy.

use std::collections::BTreeSet;

use crate::draft::Draft;
use crate::rejection::Rejection;
use crate::spec::devices::{DeviceRequest, assign, kind_of};
use crate::spec::shared_spec::SharedSpec;
use crate::state::Agent;

/// The most kinds that a rejection lists.
const MAX_KINDS_LISTED: usize = 8;

impl Draft {
    /// Fails unless some agent of its pool offers all devices of a sandbox, whether or not they are free. A pool without
    /// agents may be about to get some.
    pub(in crate::decide) fn require_offered_devices(&self, spec: &SharedSpec) -> Result<(), Rejection> {
        let state = self.state();
        let requests = spec.options().devices();
        let pool = spec.pool.as_str();
        let agents = || state.agents().filter(|agent| agent.spec.pool == spec.pool);
        if requests.is_empty()
            || state.pool(&spec.pool).agents == 0
            || agents().any(|agent| assign(requests, agent.spec.devices().iter()).is_ok())
        {
            return Ok(());
        }
        let most = |request| agents().map(|agent| offered_count(agent, request)).max().unwrap_or(0);
        let short = requests.iter().map(|request| (request, most(request)));
        let why = match short
            .filter(|(request, most)| *most < request.count as usize)
            .min_by_key(|(_, most)| *most)
        {
            Some((request, 0)) => format!(
                "no agent in pool {pool:?} offers devices of the kind {}; {}start an agent with `--device-kind KIND`",
                request.kind,
                alternatives(agents())
            ),
            Some((DeviceRequest { kind, count }, most)) => format!(
                "no agent in pool {pool:?} has {count} devices of the kind {kind}; the most is {most}, so ask for fewer, \
                 or add a larger agent"
            ),
            None => format!(
                "no agent in pool {pool:?} has all of these devices together; ask for fewer, or add an agent that has them"
            ),
        };
        Err(Rejection::FailedPrecondition(why))
    }
}

/// The most devices that the agent could give to this request.
fn offered_count(agent: &Agent, request: &DeviceRequest) -> usize {
    let offered: Vec<_> = agent.spec.devices().iter().collect();
    request.candidates(&offered).map(<[_]>::len).max().unwrap_or(0)
}

/// The advice to use one of the kinds that these agents offer. Empty if they offer none.
fn alternatives<'a>(agents: impl Iterator<Item = &'a Agent>) -> String {
    let kinds: BTreeSet<_> =
        agents.flat_map(|agent| agent.spec.devices()).map(|name| kind_of(name)).collect();
    let kinds: Vec<_> = kinds.into_iter().take(MAX_KINDS_LISTED).collect();
    if kinds.is_empty() {
        String::new()
    } else {
        format!("choose an offered kind ({}), or ", kinds.join(", "))
    }
}
