//! Records requests, so that a retry gets the original response.

use super::subject_agent;
use crate::event::{Event, EventKind, RequestMemory};
use crate::limits::FORGOTTEN_PER_CREATE;
use crate::spec::Mode;
use crate::state::{
    BatchSandbox, Phase, RememberedBatch, RequestKey, RequestRecord, RequestResult, Sandbox, State,
    StreamAnswer, StreamClient,
};
use crate::values::ids::{RequestId, Revision, SandboxId, StreamKey, Timestamp};

impl State {
    /// Records the request that caused an event, if this event carries the request's record.
    pub(super) fn remember_request(&mut self, event: &Event, time: Timestamp) {
        let header = &event.header;
        let Some(request) = &header.request else { return };
        let Some(memory) = &request.memory else { return };
        let result = self.request_result(event, time);
        let namespace = memory.namespace.clone();
        if let RequestId::Stream { client, sequence } = request.id {
            let namespace = namespace.expect("a stream has a namespace");
            self.remember_in_stream(&StreamKey { namespace, client }, sequence, memory, result);
            return;
        }
        // A create request is kept while its sandboxes exist. Its retention starts when they are gone.
        let is_create = matches!(
            event.kind,
            EventKind::SandboxCreated(_) | EventKind::SandboxClaimed(_) | EventKind::BatchCreated { .. }
        );
        let ends = (!is_create).then(|| time.plus(memory.retention));
        let key = RequestKey { namespace, id: request.id.clone() };
        let digest = memory.digest;
        let retention = memory.retention;
        self.put_request(&key, RequestRecord { digest, retention, ends, result });
    }

    fn request_result(&self, event: &Event, time: Timestamp) -> RequestResult {
        let header = &event.header;
        if let Some(volume) = &header.subject.volume {
            return RequestResult::Volume(volume.id());
        }
        match (&event.kind, &header.subject.sandbox) {
            (EventKind::BatchCreated { sandboxes }, _) => {
                RequestResult::Batch(Box::new(self.batch_of(sandboxes)))
            }
            (EventKind::Access(_) | EventKind::Catalog(_), _) => RequestResult::Done,
            (EventKind::Template(event), _) => RequestResult::Template(event.name.clone()),
            (EventKind::AgentRemoved { released }, _) => {
                RequestResult::AgentRemoved { agent: subject_agent(header).clone(), released: *released }
            }
            (EventKind::SandboxCreated(made), Some((id, _))) => {
                let id = id.clone();
                let name = made.spec.name.clone();
                RequestResult::Sandbox { id, name, created: time, revision: self.revision }
            }
            (_, Some((id, name))) => {
                // Share the sandbox's name, so that a long name is stored once.
                let sandbox = self.sandboxes.get(id);
                let created = sandbox.map_or(time, |sandbox| sandbox.created);
                let name = sandbox.map_or(name, |sandbox| &sandbox.spec.name).clone();
                let id = id.clone();
                RequestResult::Sandbox { id, name, created, revision: self.revision }
            }
            _ => RequestResult::Agent(subject_agent(header).clone()),
        }
    }

    /// Builds the batch record for these newly created sandboxes.
    fn batch_of(&self, ids: &[SandboxId]) -> RememberedBatch {
        let record = |id: &SandboxId| {
            let found = self.sandboxes.get(id);
            found.unwrap_or_else(|| {
                panic!("event {} refers to sandbox {id}, which does not exist", self.revision)
            })
        };
        // A new sandbox's queue position is the revision of its creation.
        let revision: Revision = ids.first().map_or(self.revision, |id| record(id).status.queued);
        let sandboxes = ids.iter().map(record).map(|sandbox| BatchSandbox {
            id: sandbox.id.clone(),
            name: sandbox.spec.name.name.clone(),
            created: sandbox.created,
        });
        RememberedBatch::new(revision, sandboxes.collect())
    }

    fn remember_in_stream(
        &mut self,
        key: &StreamKey,
        sequence: u64,
        memory: &RequestMemory,
        result: RequestResult,
    ) {
        self.change_stream_client(key, |client| {
            client.acknowledged_below = client.acknowledged_below.max(memory.acknowledged_below);
        });
        assert!(
            self.stream_answer(key, sequence).is_none(),
            "create {sequence} of a stream is applied twice"
        );
        self.put_stream_answer(key, sequence, StreamAnswer { digest: memory.digest, result })
            .expect("change_stream_client found it");
        self.forget_acknowledged(key, FORGOTTEN_PER_CREATE);
    }

    pub(super) fn open_stream(&mut self, key: &StreamKey, acknowledged_below: u64, ends: Timestamp) {
        let client = StreamClient { opened: self.revision, acknowledged_below, ends };
        self.put_stream_client(key.clone(), client);
    }

    pub(super) fn keep_stream(&mut self, key: &StreamKey, acknowledged_below: u64, ends: Timestamp) {
        self.change_stream_client(key, |client| {
            *client = StreamClient { acknowledged_below, ends, ..*client }
        });
    }

    fn change_stream_client(&mut self, key: &StreamKey, change: impl FnOnce(&mut StreamClient)) {
        let known = self.stream_client(key);
        let before = *known.unwrap_or_else(|| {
            panic!(
                "event {} refers to the stream of client {}, which does not exist",
                self.revision, key.client
            )
        });
        let mut client = before;
        change(&mut client);
        if client != before {
            self.put_stream_client(key.clone(), client);
        }
    }

    /// Starts the retention of a removed sandbox's create request, unless other sandboxes of that request remain.
    /// Retries of a failed STRONG create return the failure from now on.
    pub(super) fn end_request_of(&mut self, sandbox: &Sandbox, reason: &str, time: Timestamp) {
        // A repeated submit must find its job, which has the error.
        let is_rolled_back = sandbox.spec.mode == Mode::Strong
            && sandbox.status.phase == Phase::Failed
            && !sandbox.spec.template.is_job();
        let rolled_back = is_rolled_back.then(|| RequestResult::RolledBack { reason: reason.to_owned() });
        let namespace = sandbox.spec.name.namespace.clone();
        // The id may now belong to another request, if this sandbox's request was not recorded.
        if let RequestId::Stream { client, sequence } = sandbox.spec.request_id {
            let key = StreamKey { namespace, client };
            if let Some(result) = rolled_back
                && let Some(answer) = self.stream_answer(&key, sequence)
                && answer.result.has_created(sandbox)
            {
                let answer = StreamAnswer { digest: answer.digest, result };
                self.put_stream_answer(&key, sequence, answer).expect("the stream was just looked up");
            }
            return;
        }
        let key = RequestKey { namespace: Some(namespace), id: sandbox.spec.request_id.clone() };
        // It has had no effect, like a create that was rejected, so it can be tried again.
        if sandbox.status.has_queue_timed_out()
            && self.requests.get_open(&key).is_some_and(|record| record.result.has_created(sandbox))
        {
            return self.remove_request(&key);
        }
        let open = self.requests.get_open(&key).filter(|record| record.result.has_created(sandbox));
        let Some(mut record) = open.cloned() else { return };
        let has_other_sandboxes = match &mut record.result {
            RequestResult::Batch(batch) => {
                batch.live -= 1;
                batch.live > 0
            }
            _ => false,
        };
        record.ends = (!has_other_sandboxes).then(|| time.plus(record.retention));
        if let Some(result) = rolled_back {
            record.result = result;
        }
        self.put_request(&key, record);
    }

    pub(super) fn prune_requests(&mut self, until: Timestamp, limit: u32) {
        let limit = limit as usize;
        let mut forgotten = 0;
        while forgotten < limit
            && let Some(key) = self.requests.first_expired(until)
        {
            self.remove_request(&key);
            forgotten += 1;
        }
        while forgotten < limit {
            let Some(key) = self.first_expired_stream(until) else { return };
            forgotten += 1 + self.remove_stream(&key);
        }
    }
}
