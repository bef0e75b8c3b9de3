//! The queue in front of the decider: bounded by commands and by bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use sandkeeper_statemachine::limits::MAX_SSH_COMMENT_BYTES;
use sandkeeper_statemachine::{
    BlobAction, CatalogAction, Command, CreateSandbox, JobCommand, Request, RequestId, Role, SandboxId,
    TemplateAction, Term, TextMap,
};
use sandkeeper_telemetry::trace::{Span, TraceContext};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

use super::shares::{Share, Shares};
use super::{Answer, Undecided};

/// The most queued commands: a third of a second of work at full speed. A longer queue would only add latency.
pub const MAX_QUEUED_COMMANDS: usize = 8_192;

/// The most queued bytes.
pub const MAX_QUEUED_BYTES: usize = 16 * 1024 * 1024;

/// Both limits are divided by this to get a reserve for terminations and agent reports, which free capacity.
const RESERVED: usize = 8;

/// The most queued commands that are new work.
pub const MAX_QUEUED_NEW_WORK: usize = MAX_QUEUED_COMMANDS - MAX_QUEUED_COMMANDS / RESERVED;

/// The queue is full: try again in a moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the leader's command queue is full; try again shortly")]
pub struct Full;

/// A command that waits to be decided.
#[derive(Debug)]
pub struct Queued {
    /// The command.
    pub request: Arc<Request>,
    /// It is dropped undecided after this.
    pub deadline: Instant,
    /// If set, the command depends on observations by this term's leader, and no other may decide it.
    pub term: Option<Term>,
    /// The response channel.
    pub reply: oneshot::Sender<Answer>,
    /// The span that submitted it, if it is traced.
    pub(super) trace: Option<TraceContext>,
    bytes: usize,
    /// For a user's new work, its part of the namespace's share.
    _share: Option<Share>,
}

impl Queued {
    /// Answers that it was not decided, and why.
    pub(super) fn give_up(self, why: &str) {
        // The caller may be gone.
        let _ = self.reply.send(Err(Undecided(why.into())));
    }
}

/// The sending half; cheap to clone.
#[derive(Clone, Debug)]
pub struct QueueSender {
    sender: mpsc::Sender<Queued>,
    shares: Shares,
    bytes: Arc<AtomicUsize>,
    wanted: Arc<Wanted>,
}

/// The decider's half.
#[derive(Debug)]
pub struct CommandQueue {
    receiver: mpsc::Receiver<Queued>,
    bytes: Arc<AtomicUsize>,
    wanted: Arc<Wanted>,
}

/// How many commands the decider waits for, so that it is woken only once.
#[derive(Debug, Default)]
struct Wanted {
    commands: AtomicUsize,
    there: Notify,
}

/// A new queue.
pub fn queue() -> (QueueSender, CommandQueue) {
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_COMMANDS);
    let (bytes, wanted) = (Arc::new(AtomicUsize::new(0)), Arc::<Wanted>::default());
    let queue = CommandQueue { receiver, bytes: Arc::clone(&bytes), wanted: Arc::clone(&wanted) };
    (QueueSender { sender, shares: Shares::default(), bytes, wanted }, queue)
}

impl QueueSender {
    /// Queues a command and returns a receiver for its response. With a `term`, only that term's decider decides it.
    ///
    /// # Errors
    /// [`Full`], at once.
    pub fn push(
        &self,
        request: impl Into<Arc<Request>>,
        deadline: Instant,
        term: Option<Term>,
    ) -> Result<oneshot::Receiver<Answer>, Full> {
        let request = request.into();
        let bytes = weight_of(&request);
        let (mut most, mut most_bytes) = (MAX_QUEUED_COMMANDS, MAX_QUEUED_BYTES);
        if request.command.is_new_work() {
            (most, most_bytes) = (MAX_QUEUED_NEW_WORK, most_bytes - most_bytes / RESERVED);
        }
        let user = request.actor.principal().filter(|principal| principal.role == Role::User);
        if user.is_some() {
            // Even users' terminates stop below the limit for new work, which leaves room for operators.
            (most, most_bytes) = (most - most / 4, most_bytes - most_bytes / 4);
        }
        if self.len() >= most {
            return Err(Full);
        }
        let namespace =
            user.and_then(|user| user.namespace.as_ref()).filter(|_| !request.command.is_release());
        let share = namespace.map(|namespace| self.shares.take(namespace, bytes).ok_or(Full)).transpose()?;
        if self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > most_bytes {
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(Full);
        }
        let (reply, answer) = oneshot::channel();
        let trace = Span::current().context();
        self.sender
            .try_send(Queued { request, deadline, term, reply, trace, bytes, _share: share })
            .map_err(|_| {
                self.bytes.fetch_sub(bytes, Ordering::Relaxed);
                Full
            })?;
        let wanted = self.wanted.commands.load(Ordering::SeqCst);
        if wanted > 1 && self.len() >= wanted {
            self.wanted.there.notify_one();
        }
        Ok(answer)
    }

    /// How many commands wait.
    pub fn len(&self) -> usize {
        self.sender.max_capacity() - self.sender.capacity()
    }

    /// Whether no command waits.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl CommandQueue {
    /// Waits for `least` commands (at least one), and takes all that wait, up to the limits. None: all senders are gone.
    pub(super) async fn take(&mut self, least: usize, most: usize, most_bytes: usize) -> Option<Vec<Queued>> {
        let least = least.min(MAX_QUEUED_COMMANDS);
        self.wanted.commands.store(least, Ordering::SeqCst);
        while self.receiver.len() < least && least > 1 {
            self.wanted.there.notified().await;
        }
        let first = self.receiver.recv().await?;
        let mut bytes = first.bytes;
        let mut taken = vec![first];
        while taken.len() < most
            && bytes < most_bytes
            && let Ok(next) = self.receiver.try_recv()
        {
            bytes += next.bytes;
            taken.push(next);
        }
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        Some(taken)
    }

    /// While this node does not lead: answers every command that comes with `why`, until cancelled from outside.
    pub async fn refuse_all(&mut self, why: &str) {
        while let Some(commands) = self.take(1, MAX_QUEUED_COMMANDS, MAX_QUEUED_BYTES).await {
            for command in commands {
                command.give_up(why);
            }
        }
    }
}

/// The approximate size of a command, which is dominated by its strings.
fn weight_of(request: &Request) -> usize {
    let text = match &request.command {
        Command::CreateSandbox(create) | Command::CreateInStream { create, .. } => size_of_create(create),
        Command::CreateSandboxes(creates) => creates.iter().map(|create| size_of_create(create) + 256).sum(),
        Command::UpdateSandbox { update, .. } => {
            let envs = update.envs.as_deref().map_or(0, |envs| {
                size_of_texts(&envs.set)
                    + envs.secrets.as_ref().map_or(0, size_of_texts)
                    + envs.unset.iter().fold(0, |bytes, name| bytes + name.len())
            });
            envs + update.labels.as_ref().map_or(0, size_of_texts)
        }
        Command::AdoptSandboxes { ids, .. } => ids.len() * size_of::<SandboxId>() * 2,
        Command::Template(command) => match &command.action {
            TemplateAction::Create { spec, .. } | TemplateAction::Update { spec: Some(spec), .. } => {
                let spec = spec.instance.named(command.name.clone(), RequestId::Uuid(uuid::Uuid::nil()));
                spec.text_bytes() as usize
            }
            _ => 0,
        },
        Command::Job(command) => match &**command {
            JobCommand::Submit { sandbox, input, .. } => size_of_create(sandbox) + input.bytes(),
            JobCommand::Finish { result, .. } => result.bytes(),
            _ => 0,
        },
        Command::Catalog(command) => match &command.action {
            CatalogAction::Blob(BlobAction::Keep(names)) => names.iter().map(|name| name.len() + 24).sum(),
            CatalogAction::Tag(_, image) | CatalogAction::FinishBuild { image: Ok(image), .. } => {
                size_of_val(&image.blobs[..])
            }
            CatalogAction::StartBuild(new) => {
                new.input.template.as_ref().map_or(0, |spec| spec.text_bytes() as usize)
                    + new.input.secrets.as_ref().map_or(0, String::len)
                    + size_of_create(&new.sandbox)
            }
            _ => 0,
        },
        Command::RegisterAgent(spec) => size_of_texts(&spec.labels),
        Command::Access(_) => MAX_SSH_COMMENT_BYTES,
        _ => 0,
    };
    text + 256
}

fn size_of_create(create: &CreateSandbox) -> usize {
    let spec = &create.spec;
    let pairs: usize =
        [&spec.template.envs, &create.labels, &spec.template.agent_selector].map(size_of_texts).iter().sum();
    let args: usize = spec.template.command.iter().chain(&spec.template.args).map(String::len).sum();
    let mounts = create.volumes.iter().flat_map(|volumes| &volumes.mounts);
    let paths: usize = mounts.map(|mount| mount.path.len()).sum();
    let secrets = spec.template.secrets.as_ref().map_or(0, size_of_texts);
    pairs + secrets + args + paths + spec.template.image.len() + spec.template.working_dir.len()
}

fn size_of_texts(texts: &TextMap) -> usize {
    texts.iter().map(|(name, text)| name.len() + text.len()).sum()
}

#[cfg(test)]
mod tests {
    use sandkeeper_proto::v1;
    use sandkeeper_statemachine::{Actor, SandboxName, SandboxRef, Target};

    use super::*;
    use crate::api::convert::create::create;
    use crate::api::testing::{RETENTION, principal};
    use crate::decider::shares::SHARE_COMMANDS;

    #[tokio::test]
    async fn users_leave_room_for_each_other_and_for_operators() {
        let (sender, mut queue) = queue();
        let fill = |role, namespace, command: Option<Command>| {
            let actor = Actor::Principal(principal(role, namespace).into());
            let wire = v1::CreateSandboxRequest { name: "web".into(), ..Default::default() };
            let create = create(wire, actor, &RETENTION).unwrap();
            let request = Arc::new(Request { command: command.unwrap_or(create.command), ..create });
            std::iter::from_fn(|| sender.push(Arc::clone(&request), Instant::now(), None).ok()).count()
        };
        assert_eq!(fill(Role::User, "a", None), SHARE_COMMANDS);
        assert_eq!(fill(Role::User, "b", None), SHARE_COMMANDS);
        assert_eq!(fill(Role::User, "c", None), 1_280);
        assert_eq!(fill(Role::User, "a", Some(Command::Housekeeping)), 0);
        let web = SandboxName { namespace: "a".parse().unwrap(), name: "web".parse().unwrap() };
        let target = Target { sandbox: SandboxRef::Name(web), expected_revision: None };
        assert_eq!(fill(Role::User, "a", Some(Command::TerminateSandbox { target, grace: None })), 768);
        assert_eq!(fill(Role::Operator, "a", None), 1_024);
        queue.take(1, MAX_QUEUED_COMMANDS, MAX_QUEUED_BYTES).await.unwrap();
        assert_eq!(fill(Role::User, "a", None), SHARE_COMMANDS);
    }
}
