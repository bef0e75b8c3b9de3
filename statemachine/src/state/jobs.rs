//! The table of jobs.

use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::{Phase, Sandbox, State, due};
use crate::capabilities::Capabilities;
use crate::encoding::{digest_of, tags};
use crate::ids::{Digest, Label, SandboxId, SandboxName, Timestamp};
use crate::image_name::BlobDigest;
use crate::job::{JobInput, JobNote, JobResult};
use crate::limits::MAX_REASON_BYTES;

/// What a job takes beside its input or output, including the text of an error.
const RECORD_BYTES: usize = MAX_REASON_BYTES + 512;

/// One command that runs at most once, in a sandbox of its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Job {
    /// The id of its sandbox.
    pub id: SandboxId,
    /// The name of its sandbox.
    pub name: SandboxName,
    /// When it was submitted.
    pub created: Timestamp,
    /// What its caller has stored with it.
    #[serde(with = "tags::JobNote")]
    pub note: Option<Arc<JobNote>>,
    /// How long its result is kept, in nanoseconds.
    pub retention: i64,
    /// Its input or its result.
    pub progress: JobProgress,
}

/// See [`Job`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobProgress {
    /// Its sandbox is PENDING, ALLOCATED or RUNNING.
    Unfinished(Arc<JobInput>),
    /// It got this result at this time.
    Finished(Timestamp, Arc<JobResult>),
}

/// The unfinished jobs, and the capacity for them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobQueue {
    /// The jobs that have no agent.
    pub waiting: u64,
    /// The jobs that are starting or running.
    pub running: u64,
    /// The slots of the agents that take jobs.
    pub slots: u64,
    /// Those of them that are free, or held by warm instances.
    pub available_slots: u64,
}

#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(super) struct JobTable {
    records: OrdMap<SandboxId, Job>,
    unfinished: OrdSet<(Label, SandboxId)>,
    by_age: OrdSet<(Label, Timestamp, SandboxId)>,
    /// When each finished job is deleted.
    ends: OrdSet<(Timestamp, SandboxId)>,
    bytes: u64,
    pub(super) namespace_bytes: OrdMap<Label, u64>,
}

impl Job {
    /// What it runs, until it has finished.
    pub fn input(&self) -> Option<&Arc<JobInput>> {
        if let JobProgress::Unfinished(input) = &self.progress { Some(input) } else { None }
    }

    /// When it is deleted, once it has finished.
    pub fn expires(&self) -> Option<Timestamp> {
        if let JobProgress::Finished(time, _) = self.progress {
            Some(time.plus(self.retention))
        } else {
            None
        }
    }

    /// About how much memory it takes. An unfinished job reserves its largest result, so that finishing never adds to this.
    pub fn bytes(&self) -> u64 {
        let data = match &self.progress {
            JobProgress::Unfinished(input) => input.bytes() + input.result_bytes(),
            JobProgress::Finished(_, result) => {
                result.bytes() + self.note.as_ref().map_or(0, |note| note.bytes())
            }
        };
        (RECORD_BYTES + data) as u64
    }

    /// The blobs that it keeps.
    pub(crate) fn blobs(&self) -> impl Iterator<Item = &BlobDigest> {
        let own = match &self.progress {
            JobProgress::Unfinished(input) => input.blobs(),
            JobProgress::Finished(_, result) => {
                result.details.as_ref().map_or(&[][..], |details| &details.blobs)
            }
        };
        own.iter().chain(self.note.iter().flat_map(|note| &note.attachment.blobs))
    }

    pub(crate) fn digest(&self) -> Digest {
        digest_of(&("job", self))
    }
}

impl State {
    /// A job by its id.
    pub fn job(&self, id: &SandboxId) -> Option<&Job> {
        self.jobs.records.get(id)
    }

    /// All jobs, by id.
    pub fn jobs(&self) -> impl ExactSizeIterator<Item = &Job> {
        self.jobs.records.values()
    }

    /// The jobs of a namespace, the oldest first.
    pub fn jobs_in<'a>(&'a self, namespace: &'a Label) -> impl Iterator<Item = &'a Job> {
        let all = self.jobs.by_age.range((namespace.clone(), Timestamp(i64::MIN), SandboxId::MIN)..);
        all.take_while(move |(found, ..)| found == namespace).filter_map(|(.., id)| self.job(id))
    }

    /// Whether any job has no result yet.
    pub fn has_unfinished_jobs(&self) -> bool {
        !self.jobs.unfinished.is_empty()
    }

    /// The sandboxes of the unfinished jobs of one namespace, or of all.
    pub fn job_sandboxes<'a>(&'a self, namespace: Option<&'a Label>) -> impl Iterator<Item = &'a Sandbox> {
        let first = namespace.map(|namespace| (namespace.clone(), SandboxId::MIN));
        let start = first.map_or(Bound::Unbounded, Bound::Included);
        let all = self.jobs.unfinished.range((start, Bound::Unbounded));
        let own = all.take_while(move |(found, _)| namespace.is_none_or(|namespace| found == namespace));
        own.filter_map(|(_, id)| self.sandbox(id))
    }

    /// Counts the unfinished jobs of one namespace or of all, and the slots of one pool.
    pub fn job_queue(&self, namespace: Option<&Label>, pool: &Label) -> JobQueue {
        let mut queue = JobQueue::default();
        for sandbox in self.job_sandboxes(namespace) {
            *if sandbox.status.phase == Phase::Pending { &mut queue.waiting } else { &mut queue.running } +=
                1;
        }
        for agent in self.agents().filter(|agent| agent.spec.pool == *pool && agent.schedulable()) {
            if agent.spec.effective_capabilities().features.contains(Capabilities::JOBS) {
                queue.slots += agent.spec.capacity.slots;
                queue.available_slots += agent.free().slots + self.instances_on(agent).count() as u64;
            }
        }
        queue
    }

    /// The bytes of all jobs, and of those of one namespace.
    pub(crate) fn job_bytes(&self, namespace: &Label) -> (u64, u64) {
        (self.jobs.bytes, self.jobs.namespace_bytes.get(namespace).copied().unwrap_or(0))
    }

    /// The finished jobs whose retention is over at `now`, oldest first.
    pub(crate) fn expired_jobs(&self, now: Timestamp) -> impl Iterator<Item = &Job> {
        due(&self.jobs.ends, now).filter_map(|id| self.job(id))
    }

    pub(super) fn next_job_expiry(&self) -> Option<Timestamp> {
        self.jobs.ends.get_min().map(|(time, _)| *time)
    }

    /// Inserts a job whose id is not in the table.
    pub(crate) fn put_job(&mut self, job: Job) {
        self.sum.add(|| job.digest());
        let (table, namespace) = (&mut self.jobs, &job.name.namespace);
        match job.expires() {
            Some(end) => drop(table.ends.insert((end, job.id.clone()))),
            None => drop(table.unfinished.insert((namespace.clone(), job.id.clone()))),
        }
        table.by_age.insert((namespace.clone(), job.created, job.id.clone()));
        table.bytes += job.bytes();
        *table.namespace_bytes.entry(namespace.clone()).or_default() += job.bytes();
        table.records.insert(job.id.clone(), job);
    }

    /// Removes a job and returns it.
    pub(crate) fn take_job(&mut self, id: &SandboxId) -> Option<Job> {
        let job = self.jobs.records.remove(id)?;
        self.sum.remove(|| job.digest());
        let (table, namespace) = (&mut self.jobs, &job.name.namespace);
        match job.expires() {
            Some(end) => drop(table.ends.remove(&(end, id.clone()))),
            None => drop(table.unfinished.remove(&(namespace.clone(), id.clone()))),
        }
        table.by_age.remove(&(namespace.clone(), job.created, id.clone()));
        table.bytes -= job.bytes();
        let left = table.namespace_bytes.remove(namespace).unwrap_or(0) - job.bytes();
        if left > 0 {
            table.namespace_bytes.insert(namespace.clone(), left);
        }
        Some(job)
    }
}
