//! Applies events to jobs.

use std::sync::Arc;

use crate::event::Header;
use crate::job::{JobEvent, JobResult};
use crate::state::{Job, JobProgress, State};
use crate::values::ids::{SandboxId, Timestamp};

impl State {
    pub(super) fn apply_to_job(&mut self, header: &Header, event: &JobEvent, time: Timestamp) {
        let (id, name) = header.subject.sandbox.clone().expect("a job's event names its sandbox");
        match event {
            JobEvent::Submitted { input, retention } => {
                assert!(self.job(&id).is_none(), "job {id} is submitted twice");
                let progress = JobProgress::Unfinished(Arc::clone(input));
                self.put_job(Job {
                    id,
                    name,
                    note: input.note.clone(),
                    callback: input.callback.clone(),
                    owner: header.subject.owner.clone(),
                    created: time,
                    retention: *retention,
                    progress,
                });
            }
            JobEvent::Finished(result) => self.finish_job(&id, Arc::clone(result), time),
            JobEvent::CallbackClaimed { holder, until } => {
                let mut job = self.take_job(&id).expect("the job of a callback exists");
                let callback = job.callback.as_mut().expect("a claimed callback exists");
                Arc::make_mut(callback).claim = Some((*holder, *until));
                self.put_job(job);
            }
            JobEvent::CallbackFinished => {
                let job = self.take_job(&id).expect("the job of a callback exists");
                self.put_job(Job { callback: None, ..job });
            }
            JobEvent::Deleted => {
                let deleted = self.take_job(&id);
                assert!(deleted.is_some(), "job {id} is deleted, but does not exist");
            }
        }
    }

    /// Fails the unfinished jobs of a backup, because any of them may have run after the backup.
    pub(super) fn fail_all_jobs(&mut self, time: Timestamp) {
        let result =
            Arc::new(JobResult::failed("the cluster was restored from a backup; the job may have run"));
        let unfinished = self.jobs().filter(|job| job.input().is_some());
        for id in unfinished.map(|job| job.id.clone()).collect::<Vec<_>>() {
            self.finish_job(&id, Arc::clone(&result), time);
        }
    }

    fn finish_job(&mut self, id: &SandboxId, result: Arc<JobResult>, time: Timestamp) {
        let job = self.take_job(id).filter(|job| job.input().is_some());
        let job = job.unwrap_or_else(|| panic!("job {id} finishes, but is not unfinished"));
        self.put_job(Job { progress: JobProgress::Finished(time, result), ..job });
        // Housekeeping then terminates the sandbox, whatever its phase.
        self.change_sandbox(id, |sandbox| sandbox.record_mut().status.expire_time = Some(time));
    }
}
