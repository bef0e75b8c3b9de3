//! Commands from this node's callers to the leader, over one stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use parking_lot::Mutex;
use sandkeeper_control_consensus::raft::codec;
use sandkeeper_control_consensus::raft::peers::Peers;
use sandkeeper_control_log::raft_types::{Member, NodeId};
use sandkeeper_proto::internal::{ForwardRequest, ForwardResponse};
use sandkeeper_statemachine::Request;
use sandkeeper_telemetry::trace::{Span, SpanKind};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Streaming;
use tracing::{debug, warn};

use super::{FORWARD_SPAN, Forwarded};
use crate::decider::{MAX_QUEUED_COMMANDS, MAX_QUEUED_NEW_WORK, QUIET_BACKLOG, QUIET_RESERVE, Share, Shares};

/// How long the leader may take to open the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// The retry delay if the stream could not be opened. All pending commands share it, or each would dial a
/// dead leader many times a second.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The interval for dropping abandoned commands while the in-flight limit is reached.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// A command that awaits the leader's response.
struct Pending {
    command: bytes::Bytes,
    deadline: Instant,
    traceparent: String,
    reply: oneshot::Sender<Forwarded>,
}

/// Where a stream leads, and the queue of its task.
struct OpenStream {
    leader: NodeId,
    address: String,
    sender: mpsc::Sender<Pending>,
}

/// The stream to the current leader.
pub(super) struct Link {
    peers: Arc<Peers>,
    stop: CancellationToken,
    tasks: TaskTracker,
    current: Mutex<Option<OpenStream>>,
    /// Limits only new work, so that other commands always find capacity, as in the leader's queue.
    new_work: Semaphore,
    /// More places for new work. Each namespace gets only a few, so that a flood leaves some for the others.
    reserve: Semaphore,
    reserve_shares: Shares,
}

impl Link {
    pub(super) fn new(peers: Arc<Peers>, stop: CancellationToken, tasks: TaskTracker) -> Self {
        let new_work = Semaphore::new(MAX_QUEUED_NEW_WORK);
        let reserve = Semaphore::new(QUIET_RESERVE);
        let reserve_shares = Shares::new(QUIET_BACKLOG);
        Self { peers, stop, tasks, current: Mutex::new(None), new_work, reserve, reserve_shares }
    }

    /// Takes a place for new work, if one is left for its namespace.
    fn admit(&self, request: &Request) -> Option<(SemaphorePermit<'_>, Option<Share>)> {
        if let Ok(place) = self.new_work.try_acquire() {
            return Some((place, None));
        }
        let share = self.reserve_shares.take(request.command.tenant()?, 0)?;
        Some((self.reserve.try_acquire().ok()?, Some(share)))
    }

    /// Sends a command to `leader` and waits for the response.
    pub(super) async fn send(
        &self,
        leader: NodeId,
        member: &Member,
        request: &Request,
        deadline: Instant,
    ) -> Forwarded {
        // Held until the response arrives or the wait is dropped, so that another leader can be tried at once.
        let _place = if request.command.is_new_work() {
            let Some(place) = self.admit(request) else { return Forwarded::Full };
            Some(place)
        } else {
            None
        };
        let (reply, response) = oneshot::channel();
        let span = Span::current().child(SpanKind::Client, FORWARD_SPAN);
        span.set("sandkeeper.leader", &member.name);
        let pending =
            Pending { command: codec::encode(request), deadline, traceparent: span.traceparent(), reply };
        let lost = || Forwarded::Undecided(format!("the connection to the leader, {member}, was lost"));
        let response = match timeout_at(deadline, self.sender(leader, member).send(pending)).await {
            Ok(Ok(())) => response.await.unwrap_or_else(|_| lost()),
            Ok(Err(_)) => lost(),
            Err(_) => Forwarded::Undecided(format!("the leader, {member}, is not accepting commands")),
        };
        response.record_in(&span);
        response
    }

    /// The stream to `leader`. Opens a new one if the old one has ended or goes to another node.
    fn sender(&self, leader: NodeId, member: &Member) -> mpsc::Sender<Pending> {
        let mut current = self.current.lock();
        if let Some(stream) = &*current
            && stream.leader == leader
            && stream.address == member.peer_address
            && !stream.sender.is_closed()
        {
            return stream.sender.clone();
        }
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_COMMANDS);
        let peers = Arc::clone(&self.peers);
        let member = member.clone();
        *current = Some(OpenStream { leader, address: member.peer_address.clone(), sender: sender.clone() });
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            let why = tokio::select! {
                () = stop.cancelled() => return,
                why = run(&peers, leader, &member, receiver) => why,
            };
            debug!(%member, %why, "the stream to the leader ended");
        });
        sender
    }
}

type Stream = (mpsc::Sender<ForwardRequest>, Streaming<ForwardResponse>);

async fn open(peers: &Peers, leader: NodeId, member: &Member) -> Result<Stream, String> {
    // On Raft's connection, each command and each response would pass through another thread.
    let mut client = peers
        .client_on(&Handle::current(), &member.peer_address, leader)
        .map_err(|error| error.to_string())?;
    let (outbound, requests) = mpsc::channel(256);
    let opened = timeout(OPEN_TIMEOUT, client.forward(ReceiverStream::new(requests))).await;
    let responses = opened
        .map_err(|_| "timed out opening a stream to the leader".to_owned())?
        .map_err(|status| status.to_string())?;
    Ok((outbound, responses.into_inner()))
}

/// Runs one stream until it ends, and returns why. Pending commands are dropped, and their senders retry.
async fn run(peers: &Peers, leader: NodeId, member: &Member, mut waiting: mpsc::Receiver<Pending>) -> String {
    let (outbound, mut responses) = match open(peers, leader, member).await {
        Ok(stream) => stream,
        Err(why) => {
            sleep(RETRY_DELAY).await;
            return why;
        }
    };
    let mut pending: BTreeMap<u64, oneshot::Sender<Forwarded>> = BTreeMap::new();
    let mut next_id = 0;
    loop {
        let is_full = pending.len() >= MAX_QUEUED_COMMANDS;
        // No arm awaits, so responses are always read and the leader can always keep writing and reading.
        tokio::select! {
            response = responses.next() => match response {
                Some(Ok(response)) => deliver(&response, &mut pending),
                Some(Err(status)) => return status.to_string(),
                None => return "the leader closed the stream".into(),
            },
            next = next_command(&outbound, &mut waiting), if !is_full => {
                let Some((place, waiter)) = next else { return "no longer needed".into() };
                next_id += 1;
                let left = waiter.deadline.saturating_duration_since(Instant::now());
                let deadline_millis = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
                let request = ForwardRequest { id: next_id, command: waiter.command, deadline_millis, traceparent: waiter.traceparent };
                pending.insert(next_id, waiter.reply);
                place.send(request);
            }
            () = sleep(SWEEP_INTERVAL), if is_full => pending.retain(|_, reply| !reply.is_closed()),
        }
    }
}

/// Waits for capacity in the stream and for a command. Returns `None` if the stream has ended or is not needed.
async fn next_command<'a>(
    outbound: &'a mpsc::Sender<ForwardRequest>,
    waiting: &mut mpsc::Receiver<Pending>,
) -> Option<(mpsc::Permit<'a, ForwardRequest>, Pending)> {
    let place = outbound.reserve().await.ok()?;
    Some((place, waiting.recv().await?))
}

fn deliver(response: &ForwardResponse, pending: &mut BTreeMap<u64, oneshot::Sender<Forwarded>>) {
    let Some(reply) = pending.remove(&response.id) else { return };
    let forwarded = sandkeeper_statemachine::decode(&response.outcome).unwrap_or_else(|error| {
        warn!(%error, "cannot decode the leader's response");
        Forwarded::Undecided(format!("cannot decode the leader's response: {error}"))
    });
    // The caller may have gone.
    let _ = reply.send(forwarded);
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::task::Poll;

    use sandkeeper_control_consensus::raft::LocalNode;
    use sandkeeper_statemachine::{Actor, Command, SandboxName, SandboxRef, Target};
    use tokio::net::TcpListener;
    use tokio::task::unconstrained;

    use super::*;

    #[tokio::test]
    async fn creates_leave_queue_capacity_for_other_commands_and_namespaces() {
        // The leader accepts but never responds, so all commands wait for the stream.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let member = Member { peer_address: listener.local_addr().unwrap().to_string(), ..Member::default() };
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let local = Arc::new(LocalNode::new(1, Member::default(), 0, None));
        let link = Link::new(Arc::new(Peers::new(local)), stop.clone(), tasks.clone());
        let create =
            Request { actor: Actor::Leader, id: None, command: Command::CreateSandboxes(Vec::new()) };
        let deadline = Instant::now() + Duration::from_mins(1);
        let send = || Box::pin(unconstrained(link.send(2, &member, &create, deadline)));
        let mut waiting: Vec<_> = (0..MAX_QUEUED_NEW_WORK).map(|_| send()).collect();
        for waits in &mut waiting {
            assert!(futures::poll!(waits).is_pending());
        }
        assert!(matches!(futures::poll!(send()), Poll::Ready(Forwarded::Full)));
        assert_eq!(link.sender(2, &member).capacity(), MAX_QUEUED_COMMANDS - MAX_QUEUED_NEW_WORK);
        let places = ["flood", "quiet"].map(|namespace| {
            let name = SandboxName { namespace: namespace.parse().unwrap(), name: "web".parse().unwrap() };
            let target = Target { sandbox: SandboxRef::Name(name), expected_revision: None };
            let reset = Request { command: Command::ResetSandbox(target), ..create.clone() };
            std::iter::from_fn(|| link.admit(&reset)).collect::<Vec<_>>()
        });
        assert_eq!(places.map(|places| places.len()), [QUIET_BACKLOG; 2]);
        drop(waiting);
        stop.cancel();
        tasks.close();
        tasks.wait().await;
    }

    #[tokio::test]
    async fn a_dead_leader_is_dialled_at_intervals_regardless_of_load() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let member = Member { peer_address: listener.local_addr().unwrap().to_string(), ..Member::default() };
        let dialled = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&dialled);
        // The leader accepts connections so that they can be counted, and never responds.
        let leader = tokio::spawn(async move {
            while let Ok((caller, _)) = listener.accept().await {
                count.fetch_add(1, Ordering::Relaxed);
                drop(caller);
            }
        });
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let local = Arc::new(LocalNode::new(1, Member::default(), 0, None));
        let link = Arc::new(Link::new(Arc::new(Peers::new(local)), stop.clone(), tasks.clone()));
        let request = Arc::new(Request { actor: Actor::Leader, id: None, command: Command::Housekeeping });
        let began = Instant::now();
        let callers = (0..64).map(|number| {
            let link = Arc::clone(&link);
            let member = member.clone();
            let request = Arc::clone(&request);
            async move {
                // Stagger the commands.
                sleep(Duration::from_micros(300 * number)).await;
                for _ in 0..10 {
                    let response = link.send(2, &member, &request, Instant::now() + OPEN_TIMEOUT).await;
                    assert!(matches!(response, Forwarded::Undecided(_)));
                    sleep(RETRY_DELAY).await;
                }
            }
        });
        futures::future::join_all(callers).await;
        let intervals = began.elapsed().as_millis() / RETRY_DELAY.as_millis();
        let dialled = dialled.load(Ordering::Relaxed);
        assert!(u128::from(dialled) <= intervals + 1, "{dialled} times in {intervals} intervals");
        leader.abort();
        stop.cancel();
        tasks.close();
        tasks.wait().await;
    }
}
