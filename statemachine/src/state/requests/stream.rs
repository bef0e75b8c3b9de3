//! Stream clients, which get exactly-once semantics for many creates. Each client has a window of stored responses
//! instead of one request record per create.

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::encoding::digest_of;
use crate::state::digest::RecordSum;
use crate::state::{RequestResult, State};
use crate::values::ids::{Digest, Label, Revision, StreamKey, Timestamp};

/// The record of a stream's client, without its responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamClient {
    /// The revision of the event that opened its newest stream. Requests from earlier streams are rejected.
    pub opened: Revision,
    /// The client has the responses for all lower sequences, and will never resend those requests.
    pub acknowledged_below: u64,
    /// When the record expires, unless the stream is reopened or kept alive.
    pub ends: Timestamp,
}

/// The stored response to a create in a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamAnswer {
    /// A digest of the create's canonical form.
    pub digest: [u8; 16],
    /// Its result.
    pub result: RequestResult,
}

/// A client and its responses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stream {
    pub client: StreamClient,
    /// By sequence. Acknowledged responses are pruned incrementally.
    pub answers: OrdMap<u64, StreamAnswer>,
}

impl Stream {
    /// Adds the digests of the client and of all responses.
    pub(crate) fn add_to(&self, sum: &mut RecordSum, key: &StreamKey) {
        sum.add(self.client.digest(key));
        self.answers.iter().for_each(|(sequence, answer)| sum.add(answer.digest(key, *sequence)));
    }
}

impl StreamClient {
    pub(crate) fn digest(&self, key: &StreamKey) -> Digest {
        digest_of(&("stream", key, self))
    }
}

impl StreamAnswer {
    pub(crate) fn digest(&self, key: &StreamKey, sequence: u64) -> Digest {
        digest_of(&("stream answer", key, sequence, self))
    }
}

impl State {
    /// The record of a stream's client.
    pub fn stream_client(&self, key: &StreamKey) -> Option<&StreamClient> {
        self.streams.get(key).map(|stream| &stream.client)
    }

    /// The stored response to a create in a stream, if any.
    pub fn stream_answer(&self, key: &StreamKey, sequence: u64) -> Option<&StreamAnswer> {
        self.streams.get(key).and_then(|stream| stream.answers.get(&sequence))
    }

    /// The number of stored responses of each stream client in a namespace.
    pub(crate) fn stream_answers_in(&self, namespace: &Label) -> impl Iterator<Item = usize> {
        let key = |client| StreamKey { namespace: namespace.clone(), client };
        self.streams.range(key(Uuid::nil())..=key(Uuid::max())).map(|(_, stream)| stream.answers.len())
    }

    /// Whether a client has any stored response.
    pub(crate) fn has_stream_answers(&self, key: &StreamKey) -> bool {
        self.streams.get(key).is_some_and(|stream| !stream.answers.is_empty())
    }

    /// The number of stream clients.
    pub fn stream_count(&self) -> usize {
        self.streams.len()
    }

    /// Inserts or replaces a client's record, keeping its responses.
    pub(crate) fn put_stream_client(&mut self, key: StreamKey, client: StreamClient) {
        self.sum.add(|| client.digest(&key));
        let Some(stream) = self.streams.get_mut(&key) else {
            self.stream_ends.insert((client.ends, key.clone()));
            self.streams.insert(key, Stream { client, answers: OrdMap::new() });
            return;
        };
        let old = std::mem::replace(&mut stream.client, client);
        self.sum.remove(|| old.digest(&key));
        if old.ends != client.ends {
            self.stream_ends.remove(&(old.ends, key.clone()));
            self.stream_ends.insert((client.ends, key));
        }
    }

    /// Inserts or replaces the response for a sequence. None: there is no such client.
    pub(crate) fn put_stream_answer(
        &mut self,
        key: &StreamKey,
        sequence: u64,
        answer: StreamAnswer,
    ) -> Option<()> {
        let stream = self.streams.get_mut(key)?;
        self.sum.add(|| answer.digest(key, sequence));
        self.stream_answer_count += 1;
        if let Some(old) = stream.answers.insert(sequence, answer) {
            self.sum.remove(|| old.digest(key, sequence));
            self.stream_answer_count -= 1;
        }
        Some(())
    }

    /// Prunes up to `limit` responses that a client has acknowledged, oldest first.
    pub(crate) fn forget_acknowledged(&mut self, key: &StreamKey, limit: usize) {
        let Some(stream) = self.streams.get_mut(key) else { return };
        let below = stream.client.acknowledged_below;
        for _ in 0..limit {
            let Some((sequence, answer)) = stream.answers.get_min().filter(|(first, _)| *first < below)
            else {
                return;
            };
            let sequence = *sequence;
            self.sum.remove(|| answer.digest(key, sequence));
            self.stream_answer_count -= 1;
            stream.answers.remove(&sequence);
        }
    }

    /// Removes a client with all of its responses, and returns their number.
    pub(crate) fn remove_stream(&mut self, key: &StreamKey) -> usize {
        let Some(stream) = self.streams.remove(key) else { return 0 };
        self.sum.remove(|| stream.client.digest(key));
        self.stream_ends.remove(&(stream.client.ends, key.clone()));
        for (sequence, answer) in &stream.answers {
            self.sum.remove(|| answer.digest(key, *sequence));
        }
        self.stream_answer_count -= stream.answers.len();
        stream.answers.len()
    }
}
