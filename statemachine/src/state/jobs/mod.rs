//! The table of jobs.

pub(super) mod lost_work;

use std::cmp::Reverse;
use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::collections::counts::Counts;
use super::collections::merge::merged;
use super::{Sandbox, State, TableBytes, due};
use crate::encoding::{digest_of, tags};
use crate::fleet::capabilities::Capabilities;
use crate::image_name::BlobDigest;
use crate::job::{JobCallback, JobInput, JobNote, JobResult};
use crate::limits::MAX_REASON_BYTES;
use crate::values::ids::{Digest, Label, SandboxId, SandboxName, Timestamp};
use crate::values::owner::Owner;
use crate::version::JOB_COUNT_SINCE;

/// The memory overhead of a job in addition to its input or output, including the text of an error.
const RECORD_BYTES: usize = MAX_REASON_BYTES + 512;
/// The memory overhead of a job that has finished without an error, in addition to its output.
const FINISHED_BYTES: usize = 768;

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
    /// Its callback, until that is delivered or given up.
    #[serde(with = "tags::JobCallback")]
    pub callback: Option<Arc<JobCallback>>,
    /// Its owner. None: it is open to its namespace.
    #[serde(with = "tags::Owner")]
    pub owner: Option<Owner>,
    /// How long its result is kept, in nanoseconds.
    pub retention: i64,
    /// Its input or its result.
    pub progress: JobProgress,
}

/// See [`Job`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobProgress {
    /// Its sandbox is PENDING, ALLOCATED, RUNNING or LOST.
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

/// A set of jobs that can be listed and counted without reading the others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum JobGroup {
    /// Every job.
    All,
    /// The jobs that have no result yet.
    Unfinished,
    /// The jobs with this tag, which is not empty.
    Tagged(SmolStr),
}

#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(super) struct JobTable {
    records: OrdMap<SandboxId, Job>,
    counts: Counts<(Label, JobGroup)>,
    by_age: OrdSet<(Label, JobGroup, Timestamp, SandboxId)>,
    /// When each finished job is deleted.
    ends: OrdSet<(Timestamp, SandboxId)>,
    /// The jobs that have a [due callback](Job::due_callback).
    callbacks: OrdSet<SandboxId>,
    bytes: u64,
    pub(super) namespace_bytes: Counts<Label>,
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

    /// Its callback, once it has finished.
    pub fn due_callback(&self) -> Option<&JobCallback> {
        self.callback.as_deref().filter(|_| self.input().is_none())
    }

    /// About how much memory it takes. An unfinished job reserves its largest result, so that finishing never adds to this.
    pub fn bytes(&self) -> u64 {
        let data = match &self.progress {
            JobProgress::Unfinished(input) => RECORD_BYTES + input.bytes() + input.result_bytes(),
            JobProgress::Finished(_, result) => {
                (FINISHED_BYTES + result.error.len()).min(RECORD_BYTES)
                    + result.bytes()
                    + self.note.as_ref().map_or(0, |note| note.bytes())
            }
        };
        (data + self.callback.as_ref().map_or(0, |callback| callback.url.len())) as u64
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

    fn groups(&self) -> impl Iterator<Item = JobGroup> {
        let tag = self.note.as_ref().map(|note| note.tag.as_str()).filter(|tag| !tag.is_empty());
        let others =
            [self.input().map(|_| JobGroup::Unfinished), tag.map(|tag| JobGroup::Tagged(tag.into()))];
        others.into_iter().flatten().chain([JobGroup::All])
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

    /// The jobs of a namespace, the newest first.
    pub fn jobs_in<'a>(&'a self, namespace: &'a Label) -> impl Iterator<Item = &'a Job> {
        self.newest_jobs(Some(namespace), &JobGroup::All).filter_map(|id| self.job(id))
    }

    /// The ids of a group's jobs in one namespace or in all, the newest first.
    pub fn newest_jobs<'a>(
        &'a self,
        namespace: Option<&Label>,
        group: &JobGroup,
    ) -> impl Iterator<Item = &'a SandboxId> + use<'a> {
        let of_namespace = |namespace: &Label| {
            let at = |time| (namespace.clone(), group.clone(), Timestamp(time), SandboxId::MIN);
            let jobs = self.jobs.by_age.range(at(i64::MIN)..at(i64::MAX));
            jobs.rev().map(|(.., created, id)| Reverse((*created, id)))
        };
        let streams: Vec<_> = self.job_namespaces(namespace).map(of_namespace).collect();
        merged(streams).map(|Reverse((_, id))| id)
    }

    /// How many jobs a group has in one namespace or in all.
    pub fn count_jobs(&self, namespace: Option<&Label>, group: &JobGroup) -> u64 {
        let count = |namespace: &Label| self.jobs.counts.get(&(namespace.clone(), group.clone()));
        self.job_namespaces(namespace).map(count).sum()
    }

    /// The given namespace, or else all that have jobs.
    fn job_namespaces<'a>(&'a self, only: Option<&'a Label>) -> impl Iterator<Item = &'a Label> {
        let all = only.is_none().then(|| self.jobs.namespace_bytes.keys());
        only.into_iter().chain(all.into_iter().flatten())
    }

    /// The due callbacks of the jobs whose id is greater than `after`, by id.
    pub fn due_callbacks(&self, after: Option<SandboxId>) -> impl Iterator<Item = (&Job, &JobCallback)> {
        let ids =
            self.jobs.callbacks.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        ids.filter_map(|id| self.job(id)).filter_map(|job| Some((job, job.due_callback()?)))
    }

    /// How many jobs a namespace has.
    pub fn job_count(&self, namespace: &Label) -> u64 {
        self.count_jobs(Some(namespace), &JobGroup::All)
    }

    /// Whether any job has no result yet.
    pub fn has_unfinished_jobs(&self) -> bool {
        self.jobs.records.len() > self.jobs.ends.len()
    }

    /// The sandboxes of the unfinished jobs of one namespace, or of all. Reads every job.
    pub fn job_sandboxes<'a>(&'a self, namespace: Option<&'a Label>) -> impl Iterator<Item = &'a Sandbox> {
        let unfinished = self.jobs.records.iter().filter(|(_, job)| job.input().is_some());
        let sandboxes = unfinished.filter_map(|(id, _)| self.sandbox(id));
        sandboxes.filter(move |sandbox| {
            namespace.is_none_or(|namespace| sandbox.spec.name.namespace == *namespace)
        })
    }

    /// The sandboxes of the starting and running jobs of one namespace, or of all.
    pub fn placed_job_sandboxes<'a>(
        &'a self,
        namespace: Option<&'a Label>,
    ) -> impl Iterator<Item = &'a Sandbox> {
        let first = namespace.map(|namespace| (namespace.clone(), SandboxId::MIN));
        let start = first.map_or(Bound::Unbounded, Bound::Included);
        let all = self.placed_jobs.range((start, Bound::Unbounded));
        let own = all.take_while(move |(found, _)| namespace.is_none_or(|namespace| found == namespace));
        let unfinished = own.filter(|(_, id)| self.job(id).is_some_and(|job| job.input().is_some()));
        unfinished.map(|(_, id)| self.indexed_sandbox(id))
    }

    /// Counts the unfinished jobs of one namespace or of all, and the slots of one pool.
    pub fn job_queue(&self, namespace: Option<&Label>, pool: &Label) -> JobQueue {
        let unfinished = self.count_jobs(namespace, &JobGroup::Unfinished);
        let running = self.placed_job_sandboxes(namespace).count() as u64;
        let mut queue = JobQueue { waiting: unfinished - running, running, ..JobQueue::default() };
        for agent in self.agents().filter(|agent| agent.spec.pool == *pool && agent.schedulable()) {
            if agent.spec.has_feature(Capabilities::JOBS) {
                queue.slots += agent.spec.capacity.slots;
                queue.available_slots += agent.free().slots + self.instances_on(agent).count() as u64;
            }
        }
        queue
    }

    /// The bytes of all jobs, and of those of one namespace.
    pub(crate) fn job_bytes(&self, namespace: &Label) -> TableBytes {
        TableBytes { total: self.jobs.bytes, own: self.jobs.namespace_bytes.get(namespace) }
    }

    /// The part of [`Self::job_bytes`] that counts towards [`crate::MAX_JOB_BYTES`].
    pub(crate) fn charged_job_bytes(&self, namespace: &Label) -> TableBytes {
        let TableBytes { total, own } = self.job_bytes(namespace);
        let record = if self.cluster_version() < JOB_COUNT_SINCE { 0 } else { FINISHED_BYTES as u64 };
        let own_finished =
            self.job_count(namespace) - self.count_jobs(Some(namespace), &JobGroup::Unfinished);
        TableBytes { total: total - record * self.jobs.ends.len() as u64, own: own - record * own_finished }
    }

    /// The finished jobs whose retention is over at `now`, oldest first.
    pub(crate) fn expired_jobs(&self, now: Timestamp) -> impl Iterator<Item = &Job> {
        due(&self.jobs.ends, now).filter_map(|id| self.job(id))
    }

    pub(super) fn next_job_expiry(&self) -> Option<Timestamp> {
        self.jobs.ends.get_min().map(|(time, _)| *time)
    }

    fn count_job(&mut self, job: &Job, change: i64) {
        let namespace = &job.name.namespace;
        let bytes = change * job.bytes().cast_signed();
        self.jobs.bytes = self.jobs.bytes.wrapping_add_signed(bytes);
        self.jobs.namespace_bytes.add(namespace, bytes);
        for group in job.groups() {
            self.jobs.counts.add(&(namespace.clone(), group.clone()), change);
            let entry = (namespace.clone(), group, job.created, job.id.clone());
            if change > 0 {
                self.jobs.by_age.insert(entry);
            } else {
                self.jobs.by_age.remove(&entry);
            }
        }
        self.uses.count_blobs(namespace, job.blobs().copied(), change);
    }

    /// Inserts a job whose id is not in the table.
    pub(crate) fn put_job(&mut self, job: Job) {
        self.sum.add(|| job.digest());
        self.jobs.ends.extend(job.expires().map(|end| (end, job.id.clone())));
        self.jobs.callbacks.extend(job.due_callback().map(|_| job.id.clone()));
        self.count_job(&job, 1);
        self.jobs.records.insert(job.id.clone(), job);
    }

    /// Removes a job and returns it.
    pub(crate) fn take_job(&mut self, id: &SandboxId) -> Option<Job> {
        let job = self.jobs.records.remove(id)?;
        self.sum.remove(|| job.digest());
        if let Some(end) = job.expires() {
            self.jobs.ends.remove(&(end, id.clone()));
        }
        self.jobs.callbacks.remove(id);
        self.count_job(&job, -1);
        Some(job)
    }
}
