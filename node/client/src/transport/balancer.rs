//! Spreads tasks over the healthy nodes, and keeps calls away from a slow one.
//!
//! A client that is still in use after [`SURVEY_INTERVAL`] asks each node for its status in the background. That shows the
//! node's role and delay, and the addresses of further members. No call waits for it, so a short-lived client picks at random.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use sandkeeper_proto::v1;
use sandkeeper_transport::tls::Dialer;
use tokio::time::Instant;

use super::connections::Server;

/// The least time between two surveys.
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
pub(crate) const PROBE_DEADLINE: Duration = Duration::from_secs(2);
/// How long an advertised address that does not lead to its member is left alone.
const UNREACHABLE_PAUSE: Duration = Duration::from_secs(30);
/// A node is slow if its delay exceeds twice the shortest one by this much.
const SLOW_MARGIN: Duration = Duration::from_millis(50);
/// The most nodes beside the listed ones.
const MAX_DISCOVERED: usize = 32;

/// Asks one server for its status.
pub(crate) trait Surveyor: Debug + Send + Sync {
    fn status_of(&self, server: &Server) -> BoxFuture<'static, Option<v1::GetStatusResponse>>;
}

/// What a client knows about the nodes.
#[derive(Debug)]
pub(crate) struct Balancer {
    surveyor: Box<dyn Surveyor>,
    listed: usize,
    /// Connects to members that are not listed. `None`: they are not used.
    discovery: Option<Dialer>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The listed ones come first, in their order.
    nodes: Vec<Node>,
    /// When the next survey may begin. `None` while one runs.
    due: Option<Instant>,
}

#[derive(Clone, Debug)]
struct Node {
    server: Server,
    /// The id of the member that advertises this address. `None` for a listed one.
    member: Option<String>,
    /// Each open task holds a clone.
    tasks: Arc<()>,
    /// How many tasks it gets for each of the leader's.
    weight: usize,
    /// That of the last survey and of the one before. One slow response does not count.
    delays: [Option<Duration>; 2],
    /// When it last failed, unless it has worked since.
    failed: Option<Instant>,
}

/// Counts a task against its node until it is dropped.
#[derive(Debug)]
pub(crate) struct TaskSlot(#[expect(dead_code, reason = "it is only counted")] Arc<()>);

/// The response of a node that can serve calls.
struct Report {
    delay: Duration,
    status: v1::GetStatusResponse,
}

impl Node {
    fn new(server: Server, member: Option<String>) -> Self {
        Self { server, member, tasks: Arc::default(), weight: 1, delays: [None; 2], failed: None }
    }

    fn delay(&self) -> Option<Duration> {
        self.delays.into_iter().flatten().min()
    }

    /// Whether it may work. A discovered node must have responded.
    fn is_up(&self) -> bool {
        self.failed.is_none() && (self.member.is_none() || self.delay().is_some())
    }

    fn is_due(&self) -> bool {
        let is_unproven = self.member.is_some() && self.delay().is_none();
        !is_unproven || self.failed.is_none_or(|at| at.elapsed() >= UNREACHABLE_PAUSE)
    }

    fn record(&mut self, report: Option<&Report>) {
        self.failed = report.is_none().then(Instant::now);
        if let Some(Report { delay, status }) = report {
            self.delays = [Some(*delay), self.delays[0]];
            self.weight = match status.state.as_str() {
                "learner" => 4,
                "follower" => 2,
                _ => 1,
            };
        }
    }
}

impl State {
    /// For each node, whether it is neither down nor slow.
    fn healthy(&self) -> impl Iterator<Item = bool> {
        let shortest = self.nodes.iter().filter(|node| node.is_up()).filter_map(Node::delay).min();
        let limit = shortest.map(|shortest| 2 * shortest + SLOW_MARGIN);
        self.nodes.iter().map(move |node| node.is_up() && node.delay() <= limit)
    }

    /// The nodes in the order in which a task tries them.
    fn ranked(&self) -> Vec<&Node> {
        let all = self.nodes.iter().zip(self.healthy());
        let mut usable: Vec<_> = all.filter(|(node, _)| node.member.is_none() || node.is_up()).collect();
        usable.shuffle(&mut rand::rng());
        usable.sort_by_cached_key(|(node, is_healthy)| {
            (!is_healthy, !node.is_up(), 4 * Arc::strong_count(&node.tasks) / node.weight)
        });
        usable.into_iter().map(|(node, _)| node).collect()
    }

    /// Follows the membership that the newest of these nodes reports.
    fn discover(&mut self, reports: &[(Server, Report)], dial: impl Fn(&str) -> Option<Server>) {
        let newest =
            reports.iter().max_by_key(|(_, report)| (report.status.term, report.status.applied_index));
        let Some((reporter, Report { status, .. })) = newest else { return };
        let is_listed = |member: &v1::Member| {
            let listed =
                || self.nodes.iter().filter(|node| node.member.is_none()).map(|node| &node.server.address);
            let responds_as = |(server, report): &(Server, Report)| {
                report.status.node_id == member.node_id && listed().any(|address| *address == server.address)
            };
            listed().any(|address| *address == member.api_address) || reports.iter().any(responds_as)
        };
        // On this machine, another program has that address.
        let is_foreign =
            |member: &v1::Member| is_loopback(&member.api_address) && !is_loopback(&reporter.address);
        let others = status.members.iter().filter(|member| !is_listed(member) && !is_foreign(member));
        let discovered = others.take(MAX_DISCOVERED).filter_map(|member| {
            let id = Some(member.node_id.clone());
            let known =
                self.nodes.iter().find(|node| node.member == id && node.server.address == member.api_address);
            known.cloned().or_else(|| Some(Node::new(dial(&member.api_address)?, id)))
        });
        let discovered: Vec<_> = discovered.collect();
        self.nodes.retain(|node| node.member.is_none());
        self.nodes.extend(discovered);
    }
}

impl Balancer {
    pub(crate) fn new(
        listed: Vec<Server>,
        surveyor: impl Surveyor + 'static,
        discovery: Option<Dialer>,
    ) -> Self {
        let nodes: Vec<_> = listed.into_iter().map(|server| Node::new(server, None)).collect();
        let listed = nodes.len();
        let state = State { nodes, due: Some(Instant::now() + SURVEY_INTERVAL) };
        Self { surveyor: Box::new(surveyor), listed, discovery, state: Mutex::new(state) }
    }

    /// Whether nothing is known about a server, so that it was picked at random.
    pub(crate) fn is_unproven(&self, address: &str) -> bool {
        self.state.lock().nodes.iter().any(|node| node.server.address == address && node.delay().is_none())
    }

    /// The servers for a new task, the best one first.
    pub(crate) fn for_task(self: &Arc<Self>) -> Vec<Server> {
        let mut state = self.state.lock();
        self.survey_if_due(&mut state);
        state.ranked().into_iter().map(|node| node.server.clone()).collect()
    }

    /// Counts a task against the server that it tries first, or that has taken it.
    pub(crate) fn count_task(&self, address: &str) -> Option<TaskSlot> {
        let state = self.state.lock();
        let node = state.nodes.iter().find(|node| node.server.address == address)?;
        Some(TaskSlot(Arc::clone(&node.tasks)))
    }

    /// Avoids a server until it responds to a survey.
    pub(crate) fn report_failure(&self, address: &str) {
        let mut state = self.state.lock();
        for node in state.nodes.iter_mut().filter(|node| node.server.address == address) {
            node.failed = Some(Instant::now());
        }
    }

    /// The index of the first healthy one of the listed servers, from `preferred` on.
    pub(crate) fn for_call(self: &Arc<Self>, preferred: usize) -> usize {
        let mut state = self.state.lock();
        self.survey_if_due(&mut state);
        let listed = self.listed;
        let mut order = (preferred..preferred + listed).map(|index| index % listed);
        order.find(|index| state.healthy().nth(*index) == Some(true)).unwrap_or(preferred)
    }

    fn survey_if_due(self: &Arc<Self>, state: &mut State) {
        if state.due.is_some_and(|due| due <= Instant::now()) {
            state.due = None;
            let due = state.nodes.iter().filter(|node| node.is_due());
            let targets = due.map(|node| (node.server.clone(), node.member.clone())).collect();
            tokio::spawn(Arc::clone(self).survey(targets));
        }
    }

    /// `targets` has each server, and the member that it must be.
    async fn survey(self: Arc<Self>, targets: Vec<(Server, Option<String>)>) {
        let probes: Vec<_> = targets.into_iter().map(|(server, member)| self.probe(server, member)).collect();
        let reports: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
        let mut state = self.state.lock();
        state.discover(&reports, |address| Server::new(address.to_owned(), self.discovery.as_ref()?).ok());
        state.due = Some(Instant::now() + SURVEY_INTERVAL);
    }

    async fn probe(&self, server: Server, member: Option<String>) -> Option<(Server, Report)> {
        let sent = Instant::now();
        let status = self.surveyor.status_of(&server).await;
        let status = status.filter(|status| {
            let serves =
                !status.leader.is_empty() && matches!(&*status.state, "leader" | "follower" | "learner");
            serves && status.ready != Some(false) && member.is_none_or(|id| id == status.node_id)
        });
        let report = status.map(|status| Report { delay: sent.elapsed() + read_delay(&status), status });
        let mut state = self.state.lock();
        for node in state.nodes.iter_mut().filter(|node| node.server.address == server.address) {
            node.record(report.as_ref());
        }
        Some((server, report?))
    }
}

/// The round trip that a read on this node waits for: to the leader, or from it to the nearest voter.
fn read_delay(status: &v1::GetStatusResponse) -> Duration {
    let leads = status.state == "leader";
    let asked = status
        .members
        .iter()
        .filter(|member| member.leader || (leads && member.role() == v1::MemberRole::Voter));
    let round_trips = asked.filter_map(|member| Duration::try_from_secs_f64(member.round_trip_seconds?).ok());
    round_trips.min().unwrap_or_default().min(PROBE_DEADLINE)
}

fn is_loopback(address: &str) -> bool {
    address.starts_with("localhost:")
        || address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESSES: [&str; 3] = ["192.0.2.1:1", "192.0.2.2:1", "192.0.2.3:1"];

    #[derive(Debug)]
    struct Silent;

    impl Surveyor for Silent {
        fn status_of(&self, _: &Server) -> BoxFuture<'static, Option<v1::GetStatusResponse>> {
            Box::pin(async { None })
        }
    }

    fn server(address: &str) -> Option<Server> {
        Server::new(address.to_owned(), &Dialer::default()).ok()
    }

    /// No connection is made, because no survey is due.
    fn balancer(listed: &[&str]) -> Arc<Balancer> {
        let balancer =
            Balancer::new(listed.iter().filter_map(|address| server(address)).collect(), Silent, None);
        balancer.state.lock().due = None;
        Arc::new(balancer)
    }

    fn report(state: &str, millis: u64) -> Report {
        let status = v1::GetStatusResponse { state: state.to_owned(), ..Default::default() };
        Report { delay: Duration::from_millis(millis), status }
    }

    fn record(balancer: &Balancer, reports: [Report; 3]) {
        for (node, report) in balancer.state.lock().nodes.iter_mut().zip(reports) {
            node.record(Some(&report));
        }
    }

    /// How many of 70 concurrent tasks each address gets.
    fn shares(balancer: &Arc<Balancer>) -> [usize; 3] {
        let start = |_| {
            let address = balancer.for_task().remove(0).address;
            (balancer.count_task(&address), address)
        };
        let tasks: Vec<_> = (0..70).map(start).collect();
        ADDRESSES.map(|address| tasks.iter().filter(|(_, chosen)| chosen == address).count())
    }

    #[tokio::test]
    async fn tasks_prefer_non_voters_and_leave_a_node_that_stays_slow() {
        let balancer = balancer(&ADDRESSES);
        assert!(shares(&balancer).iter().all(|share| (23..=24).contains(share)));
        record(&balancer, [report("learner", 1), report("follower", 1), report("leader", 1)]);
        assert_eq!(shares(&balancer), [40, 20, 10]);
        for (on_first, first_for_calls) in [(40, 0), (0, 1)] {
            record(&balancer, [report("learner", 300), report("follower", 1), report("leader", 40)]);
            assert_eq!(shares(&balancer)[0], on_first);
            assert_eq!(balancer.for_call(0), first_for_calls);
        }
        balancer.report_failure(ADDRESSES[1]);
        assert_eq!(shares(&balancer), [0, 0, 70]);
    }

    #[tokio::test]
    async fn an_advertised_address_is_used_only_after_it_has_responded() {
        let balancer = balancer(&ADDRESSES[..1]);
        let mut report = report("follower", 1);
        let member = |address: &str| v1::Member {
            node_id: address.into(),
            api_address: address.into(),
            ..Default::default()
        };
        report.status.members = [ADDRESSES[0], ADDRESSES[1], "127.0.0.1:1"].map(member).into();
        let reports = [(server(ADDRESSES[0]).unwrap(), report)];
        balancer.state.lock().discover(&reports, server);
        assert_eq!(balancer.state.lock().nodes.len(), 2);
        assert_eq!(shares(&balancer), [70, 0, 0]);
        balancer.state.lock().nodes[1].record(Some(&reports[0].1));
        assert!(shares(&balancer)[1] > 35);
    }
}
