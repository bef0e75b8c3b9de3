//! Client requests and their responses: the oracle's only input besides the history.

use std::fmt;
use std::time::Duration;

use sandkeeper_client::v1;

/// The namespace of the sandboxes that write liveness logs.
pub const LIVES: &str = "lives";
/// The namespace of the jobs.
pub const JOBS: &str = "jobs";

/// One call, from its first byte to its outcome.
#[derive(Clone, Debug)]
pub struct Operation {
    /// Which client made it.
    pub client: String,
    /// The node that was called. It means nothing for the writes of a multiplexing client, whose name ends with `m`.
    pub node: usize,
    /// The request.
    pub action: Action,
    /// When it began, since the campaign's start.
    pub began: Duration,
    /// When it ended.
    pub ended: Duration,
    /// The highest revision that any client had seen when it began.
    pub floor: u64,
    /// The result.
    pub outcome: Outcome,
}

/// A request.
#[derive(Clone, Debug)]
pub enum Action {
    /// `CreateSandbox`, or one create of a stream.
    Create {
        /// The namespace.
        namespace: String,
        /// The name.
        name: String,
        /// Empty for a streamed create.
        request_id: String,
    },
    /// `BatchCreateSandboxes`.
    Batch {
        /// The namespace.
        namespace: String,
        /// The number of sandboxes.
        count: usize,
        /// The ID of the whole batch.
        request_id: String,
    },
    /// A call that changes or forks a sandbox.
    Change {
        /// The name of the call.
        call: &'static str,
        /// The target sandbox.
        sandbox_id: String,
    },
    /// A call that changes a volume, a snapshot or an agent.
    Other {
        /// The name of the call.
        call: &'static str,
        /// The name of its target.
        target: String,
    },
    /// `SubmitJob`.
    SubmitJob(Submission),
    /// A linearizable `GetJob`.
    GetJob(Submission),
    /// `GetSandbox`.
    Get {
        /// The sandbox to read.
        wanted: Wanted,
        /// The read consistency.
        read: v1::ReadOptions,
    },
    /// All pages of `ListSandboxes`.
    List {
        /// The namespace.
        namespace: String,
        /// The read consistency.
        read: v1::ReadOptions,
    },
    /// `GetCapacity`.
    Capacity {
        /// The read consistency.
        read: v1::ReadOptions,
    },
}

/// A job that sleeps and then exits.
#[derive(Clone, Debug)]
pub struct Submission {
    /// The ID of the request that submits it.
    pub request_id: String,
    /// How long it sleeps.
    pub millis: u64,
    /// Its exit code.
    pub exit_code: i32,
}

/// A reference to a sandbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// By its id.
    Id(String),
    /// By namespace and name.
    Name(String, String),
}

/// The result of a call.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// A sandbox was created, now or by an earlier attempt.
    Created {
        /// The sandbox in the response.
        sandbox: Box<v1::Sandbox>,
        /// The creation revision.
        revision: u64,
        /// The response's revision.
        at: u64,
    },
    /// The same for a batch.
    CreatedAll {
        /// In request order.
        sandboxes: Vec<v1::Sandbox>,
        /// The creation revision of the first sandbox.
        revision: u64,
        /// The response's revision.
        at: u64,
    },
    /// A sandbox that was changed or read.
    Sandbox {
        /// The sandbox in the response.
        sandbox: Box<v1::Sandbox>,
        /// The response's revision.
        at: u64,
    },
    /// Sandboxes at one revision.
    Listed {
        /// From all pages.
        sandboxes: Vec<v1::Sandbox>,
        /// The response's revision.
        at: u64,
    },
    /// A job that was submitted or read.
    Job {
        /// The job in the response.
        job: Box<v1::Job>,
        /// The response's revision.
        at: u64,
    },
    /// The call succeeded.
    Done {
        /// The revision of the response.
        at: u64,
    },
    /// Capacity and digests.
    Capacity(Box<v1::GetCapacityResponse>),
    /// The request was rejected.
    Refused(Refused),
    /// The outcome is unknown: the call may have taken effect, or may do so later.
    Unknown(String),
}

/// A rejection.
#[derive(Clone, Debug)]
pub struct Refused {
    /// The machine-readable reason.
    pub reason: String,
    /// The error message.
    pub message: String,
    /// The conflicting sandbox, if the rejection names one.
    pub holder: Option<String>,
}

impl Outcome {
    /// The response's revision, if it has one.
    pub fn revision(&self) -> Option<u64> {
        match self {
            Self::Created { at, .. }
            | Self::CreatedAll { at, .. }
            | Self::Sandbox { at, .. }
            | Self::Job { at, .. }
            | Self::Done { at }
            | Self::Listed { at, .. } => Some(*at),
            Self::Capacity(answer) => Some(answer.revision),
            Self::Refused(_) | Self::Unknown(_) => None,
        }
    }

    /// Whether the call succeeded.
    pub fn is_ok(&self) -> bool {
        self.revision().is_some()
    }
}

impl Operation {
    /// Whether the response must reflect all earlier acknowledged writes.
    pub fn is_linearizable(&self) -> bool {
        let fresh = |read: &v1::ReadOptions| read.consistency() != v1::Consistency::Local;
        match &self.action {
            Action::Get { read, .. } | Action::List { read, .. } | Action::Capacity { read } => fresh(read),
            Action::Create { .. }
            | Action::Batch { .. }
            | Action::Change { .. }
            | Action::Other { .. }
            | Action::SubmitJob(_)
            | Action::GetJob(_) => true,
        }
    }

    /// Whether it changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(
            self.action,
            Action::Get { .. } | Action::List { .. } | Action::Capacity { .. } | Action::GetJob(_)
        )
    }

    /// The lowest revision that a response may have.
    pub fn least_revision(&self) -> u64 {
        let asked = match &self.action {
            Action::Get { read, .. } | Action::List { read, .. } | Action::Capacity { read } => {
                read.min_revision
            }
            _ => 0,
        };
        if self.is_linearizable() { self.floor.max(asked) } else { asked }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (began, ended) = (self.began.as_secs_f64(), self.ended.as_secs_f64());
        write!(f, "{began:9.3}-{ended:.3} {} at n{} floor {}: ", self.client, self.node, self.floor)?;
        match &self.action {
            Action::Create { namespace, name, request_id } => {
                write!(f, "create {namespace}/{name} as {request_id}")
            }
            Action::Batch { namespace, count, request_id } => {
                write!(f, "batch of {count} in {namespace} as {request_id}")
            }
            Action::Change { call, sandbox_id } => write!(f, "{call} {sandbox_id}"),
            Action::SubmitJob(asked) => write!(f, "submit job as {}", asked.request_id),
            Action::GetJob(asked) => write!(f, "get job of {}", asked.request_id),
            Action::Other { call, target } => write!(f, "{call} {target}"),
            Action::Get { wanted: Wanted::Id(id), read } => write!(f, "get {id} {}", freshness(read)),
            Action::Get { wanted: Wanted::Name(namespace, name), read } => {
                write!(f, "get {namespace}/{name} {}", freshness(read))
            }
            Action::List { namespace, read } => write!(f, "list {namespace} {}", freshness(read)),
            Action::Capacity { read } => write!(f, "capacity {}", freshness(read)),
        }?;
        match &self.outcome {
            Outcome::Created { sandbox, revision, at } => {
                write!(f, " -> {} made by {revision}, answered at {at}", sandbox.sandbox_id)
            }
            Outcome::CreatedAll { sandboxes, revision, at } => {
                write!(f, " -> {} made from {revision}, answered at {at}", sandboxes.len())
            }
            Outcome::Sandbox { sandbox, at } => {
                let (id, phase) = (&sandbox.sandbox_id, sandbox.phase().as_str_name());
                write!(
                    f,
                    " -> {id} {phase} generation {} of {}, at {at}",
                    sandbox.generation, sandbox.revision
                )
            }
            Outcome::Listed { sandboxes, at } => write!(f, " -> {} at {at}", sandboxes.len()),
            Outcome::Job { job, at } => {
                write!(f, " -> {} {:?} {:?} at {at}", job.job_id, job.status(), job.reason)
            }
            Outcome::Done { at } => write!(f, " -> done at {at}"),
            Outcome::Capacity(answer) => write!(f, " -> at {}", answer.revision),
            Outcome::Refused(refused) => write!(f, " -> refused: {} {}", refused.reason, refused.message),
            Outcome::Unknown(why) => write!(f, " -> unknown: {}", why.replace('\n', " ")),
        }
    }
}

fn freshness(read: &v1::ReadOptions) -> String {
    let kind = if read.consistency() == v1::Consistency::Local { "local" } else { "linearizable" };
    if read.min_revision > 0 { format!("({kind}, from {})", read.min_revision) } else { format!("({kind})") }
}
