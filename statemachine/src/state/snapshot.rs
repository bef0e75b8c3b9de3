//! Converts the state to and from a sequence of chunks.
//!
//! Each chunk is an encoded [`Chunk`]. The first is the head, and the last is the end marker. Indexes are not written,
//! because they derive from the records. Persisted: variants are append-only, and new fields are tagged.

use sandkeeper_failpoints::{Bug, planted};
use serde::{Deserialize, Serialize};

use crate::cluster::backups::Backups;
use crate::cluster::timeline::Timeline;
use crate::encoding::{decode, encode_into};
use crate::state::digest::{KeptSum, RecordSum};
use crate::state::{
    AccessRecord, Agent, CatalogRecord, Cluster, Drain, Impossible, Interner, Job, MeterRecord,
    NamedTemplate, RequestKey, RequestRecord, Sandbox, State, StreamAnswer, StreamClient, Volume,
    VolumeSnapshot, packed, store_digest,
};
use crate::values::ids::{AgentId, Digest, Revision, StreamKey, Timestamp};
use crate::version::CLUSTER_VERSION;

/// Records per chunk: typically about a hundred kilobytes, and about 40 MiB with the largest commands and environments.
const RECORDS_PER_CHUNK: usize = 128;
/// Jobs in one chunk. Each may have half a megabyte.
const JOBS_PER_CHUNK: usize = 32;

/// The maximum size of a chunk in bytes: [`RECORDS_PER_CHUNK`] of the largest records.
pub const MAX_CHUNK_BYTES: usize = 64 * 1024 * 1024;

#[derive(Serialize, Deserialize)]
enum Chunk {
    Head(Head),
    Agents(Vec<Agent>),
    Sandboxes(Vec<Sandbox>),
    Requests(Vec<(RequestKey, RequestRecord)>),
    End(Counts),
    Streams(Vec<(StreamKey, StreamClient)>),
    StreamAnswers(Vec<(StreamKey, u64, StreamAnswer)>),
    /// Not written if there are none: see `state/drain.rs`.
    Drains(Vec<(AgentId, Drain)>),
    VolumeStore(String),
    Volumes(Vec<Volume>),
    VolumeSnapshots(Vec<VolumeSnapshot>),
    Access(Vec<AccessRecord>),
    Templates(Vec<NamedTemplate>),
    Jobs(Vec<Job>),
    Catalog(Vec<CatalogRecord>),
    Meters(Vec<MeterRecord>),
    Backups(Backups),
    Timeline(Timeline),
}

impl Chunk {
    /// The required order of chunks. Agents' allocations derive from the sandboxes, and responses belong to streams.
    fn rank(&self) -> u8 {
        match self {
            Self::Head(_) => 0,
            Self::Agents(_) => 1,
            Self::Sandboxes(_) => 2,
            Self::Requests(_) => 3,
            Self::Streams(_) => 4,
            Self::StreamAnswers(_) => 5,
            Self::Drains(_) => 6,
            Self::VolumeStore(_) => 7,
            Self::Volumes(_) => 8,
            Self::VolumeSnapshots(_) => 9,
            Self::Access(_) => 10,
            Self::Templates(_) => 11,
            Self::Jobs(_) => 12,
            Self::Catalog(_) => 13,
            Self::Meters(_) => 14,
            Self::Backups(_) => 15,
            Self::Timeline(_) => 16,
            Self::End(_) => 17,
        }
    }

    /// The sum of its records' digests. None if a digest embedded in a record is wrong.
    fn sum(&self) -> Option<RecordSum> {
        let mut sum = RecordSum::default();
        match self {
            Self::Head(head) => head.cluster.iter().for_each(|cluster| sum.add(cluster.digest())),
            Self::Agents(agents) => agents.iter().for_each(|agent| sum.add(agent.digest())),
            Self::Sandboxes(sandboxes) => {
                for sandbox in sandboxes {
                    sum.add(sandbox.spec.is_consistent().then(|| sandbox.digest())?);
                }
            }
            Self::Requests(requests) => {
                for (key, record) in requests {
                    sum.add(record.is_consistent(key).then(|| record.digest(key))?);
                }
            }
            Self::Streams(streams) => streams.iter().for_each(|(key, client)| sum.add(client.digest(key))),
            Self::StreamAnswers(answers) => {
                for (key, sequence, answer) in answers {
                    sum.add(answer.digest(key, *sequence));
                }
            }
            Self::Drains(drains) => drains.iter().for_each(|(agent, drain)| sum.add(drain.digest(agent))),
            Self::VolumeStore(url) => sum.add(store_digest(url)),
            Self::Volumes(volumes) => volumes.iter().for_each(|volume| sum.add(volume.digest())),
            Self::VolumeSnapshots(all) => all.iter().for_each(|snapshot| sum.add(snapshot.digest())),
            Self::Access(records) => records.iter().for_each(|record| sum.add(record.digest())),
            Self::Templates(all) => all.iter().for_each(|template| sum.add(template.digest())),
            Self::Jobs(jobs) => jobs.iter().for_each(|job| sum.add(job.digest())),
            Self::Catalog(records) => records.iter().for_each(|record| sum.add(record.digest())),
            Self::Meters(records) => records.iter().for_each(|record| sum.add(record.digest())),
            Self::Backups(backups) => sum.add(backups.digest()),
            Self::Timeline(timeline) => sum.add(timeline.digest()),
            Self::End(_) => {}
        }
        Some(sum)
    }
}

/// How many records of each kind there are.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Counts {
    sandboxes: u64,
    agents: u64,
    requests: u64,
    streams: u64,
    stream_answers: u64,
}

impl Counts {
    fn from_state(state: &State) -> Self {
        Self {
            sandboxes: state.sandboxes.len() as u64,
            agents: state.agents.len() as u64,
            requests: state.requests.len() as u64,
            streams: state.streams.len() as u64,
            stream_answers: state.streams.values().map(|stream| stream.answers.len() as u64).sum(),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Head {
    revision: Revision,
    last_time: Timestamp,
    history: Digest,
    sum: RecordSum,
    cluster: Option<Cluster>,
}

/// Why a snapshot cannot be loaded. `E` is the error of the chunk source.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError<E: std::error::Error + 'static> {
    /// The chunk could not be read.
    #[error("cannot read chunk {0}")]
    Source(usize, #[source] E),
    /// The chunk does not decode.
    #[error("cannot decode chunk {0}: {1}")]
    Decode(usize, String),
    /// Chunks are missing or out of order.
    #[error("chunk {0} is missing or out of order")]
    OutOfPlace(usize),
    /// The records do not match the digest in the head.
    #[error("the digest of the records is {found}, but the snapshot header has {expected}")]
    Digest {
        /// The digest of the records.
        found: Digest,
        /// The digest in the head.
        expected: Digest,
    },
    /// It was written by a newer program.
    #[error("the cluster has version {0}; this program reads up to version {CLUSTER_VERSION}: upgrade it")]
    NewerCluster(u32),
    /// The records are inconsistent.
    #[error(transparent)]
    Impossible(#[from] Impossible),
}

impl State {
    /// The state as chunks.
    pub fn snapshot_chunks(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let head = Head {
            revision: self.revision,
            last_time: self.last_time,
            history: self.history,
            sum: self.record_sum(),
            cluster: self.cluster,
        };
        let end = Chunk::End(Counts::from_state(self));
        // Loading computes the agents' allocated capacity from the sandboxes.
        let agents = self.agents.values().cloned().map(Agent::without_derived);
        let streams = self.streams.iter().map(|(key, stream)| (key.clone(), stream.client));
        let answers = self.streams.iter().flat_map(|(key, stream)| {
            let record = |(sequence, answer): (&u64, &StreamAnswer)| (key.clone(), *sequence, answer.clone());
            stream.answers.iter().map(record)
        });
        let drains = self.drains.iter().map(|(agent, drain)| (agent.clone(), *drain));
        std::iter::once(Chunk::Head(head))
            .chain(batches(agents, RECORDS_PER_CHUNK).map(Chunk::Agents))
            .chain(batches(self.sandboxes.values().cloned(), RECORDS_PER_CHUNK).map(Chunk::Sandboxes))
            .chain(batches(self.requests.iter(), RECORDS_PER_CHUNK).map(Chunk::Requests))
            .chain(batches(streams, RECORDS_PER_CHUNK).map(Chunk::Streams))
            .chain(batches(answers, RECORDS_PER_CHUNK).map(Chunk::StreamAnswers))
            .chain(batches(drains, RECORDS_PER_CHUNK).map(Chunk::Drains))
            .chain(self.volume_store().map(|url| Chunk::VolumeStore(url.to_owned())))
            .chain(batches(self.volumes().cloned(), RECORDS_PER_CHUNK).map(Chunk::Volumes))
            .chain(batches(self.volume_snapshots().cloned(), RECORDS_PER_CHUNK).map(Chunk::VolumeSnapshots))
            .chain(batches(self.access.records(), RECORDS_PER_CHUNK).map(Chunk::Access))
            .chain(batches(self.templates().cloned(), RECORDS_PER_CHUNK).map(Chunk::Templates))
            .chain(batches(self.jobs().cloned(), JOBS_PER_CHUNK).map(Chunk::Jobs))
            .chain(batches(self.catalog_records().cloned(), RECORDS_PER_CHUNK).map(Chunk::Catalog))
            .chain(batches(self.meters.records(), RECORDS_PER_CHUNK).map(Chunk::Meters))
            .chain(self.backups.as_deref().cloned().map(Chunk::Backups))
            .chain(self.timeline.as_deref().cloned().map(Chunk::Timeline))
            .chain(std::iter::once(end))
            .map(|chunk| {
                let mut encoded = Vec::new();
                encode_into(&chunk, &mut encoded);
                encoded
            })
    }

    /// Reads a state from its chunks, and verifies its digest.
    ///
    /// # Errors
    /// See [`SnapshotError`].
    pub fn from_snapshot_chunks<E: std::error::Error + 'static>(
        chunks: impl Iterator<Item = Result<Vec<u8>, E>>,
    ) -> Result<Self, SnapshotError<E>> {
        let pieces = chunks.enumerate().map(|(index, chunk)| SnapshotPiece::read(index, chunk));
        Ok(Self::from_snapshot_pieces(pieces)?.whole()?)
    }

    /// Reads a state from chunks that are already decoded, possibly on another thread. The state is [bare](Self::bare), but
    /// has its digest.
    ///
    /// # Errors
    /// See [`SnapshotError`].
    pub fn from_snapshot_pieces<E: std::error::Error + 'static>(
        pieces: impl Iterator<Item = Result<SnapshotPiece, SnapshotError<E>>>,
    ) -> Result<Self, SnapshotError<E>> {
        let mut state = Self::new().bare();
        let mut sum = RecordSum::default();
        let mut head = None;
        let mut ended = false;
        let mut last_rank = 0;
        let mut count = 0;
        for (index, piece) in pieces.enumerate() {
            let SnapshotPiece { chunk, sum: records } = piece?;
            if ended || (index == 0) != matches!(chunk, Chunk::Head(_)) || chunk.rank() < last_rank {
                return Err(SnapshotError::OutOfPlace(index));
            }
            last_rank = chunk.rank();
            sum.add_all(records);
            match chunk {
                Chunk::Head(found) => head = Some(found),
                Chunk::End(counts) => {
                    ended = counts == Counts::from_state(&state);
                    if !ended {
                        return Err(SnapshotError::OutOfPlace(index));
                    }
                }
                records => state.insert_chunk(records).ok_or(SnapshotError::OutOfPlace(index))?,
            }
            count = index + 1;
        }
        let Some(head) = head.filter(|_| ended) else { return Err(SnapshotError::OutOfPlace(count)) };
        if sum != head.sum {
            return Err(SnapshotError::Digest { found: sum.digest(), expected: head.sum.digest() });
        }
        if planted(Bug::SnapshotWithoutRequests) {
            for key in state.requests.iter().map(|(key, _)| key).collect::<Vec<_>>() {
                state.remove_request(&key);
            }
        }
        state.revision = head.revision;
        state.last_time = head.last_time;
        state.history = head.history;
        // The cluster record is set last, so that the inserts above are not metered as new usage.
        state.cluster = head.cluster;
        state.sum = KeptSum::new(sum);
        Ok(state)
    }

    /// Inserts the records of a chunk. None if a record is invalid or duplicated.
    fn insert_chunk(&mut self, chunk: Chunk) -> Option<()> {
        let require = |holds: bool| holds.then_some(());
        match chunk {
            Chunk::Agents(agents) => {
                for agent in agents {
                    require(self.agent(&agent.spec.agent_id).is_none())?;
                    self.put_agent(agent.without_derived());
                }
            }
            Chunk::Sandboxes(sandboxes) => {
                for sandbox in packed(sandboxes) {
                    let old = self.sandboxes.insert(sandbox.id.clone(), sandbox);
                    require(old.is_none())?;
                }
            }
            Chunk::Requests(requests) => {
                for (key, record) in requests {
                    let is_new = self.put_request(&key, record);
                    require(is_new)?;
                }
            }
            Chunk::Streams(streams) => {
                for (key, client) in streams {
                    require(self.stream_client(&key).is_none())?;
                    self.put_stream_client(key, client);
                }
            }
            Chunk::StreamAnswers(answers) => {
                for (key, sequence, answer) in answers {
                    require(self.stream_answer(&key, sequence).is_none())?;
                    self.put_stream_answer(&key, sequence, answer)?;
                }
            }
            Chunk::Drains(drains) => {
                for (agent, drain) in drains {
                    require(self.agent(&agent).is_some() && self.drain(&agent).is_none())?;
                    self.put_drain(&agent, drain);
                }
            }
            Chunk::VolumeStore(url) => {
                require(self.volume_store().is_none())?;
                self.put_volume_store(url);
            }
            Chunk::Volumes(volumes) => {
                for volume in volumes {
                    require(self.volume(&volume.id).is_none())?;
                    self.put_volume(volume);
                }
            }
            Chunk::VolumeSnapshots(snapshots) => {
                for snapshot in snapshots {
                    require(self.volume_snapshot(&snapshot.id).is_none())?;
                    self.put_volume_snapshot(snapshot);
                }
            }
            Chunk::Access(records) => {
                for record in &records {
                    let is_new = self.put_access(record);
                    require(is_new)?;
                }
            }
            Chunk::Templates(templates) => {
                for template in templates {
                    require(self.template(&template.name).is_none())?;
                    self.put_template(template);
                }
            }
            Chunk::Jobs(jobs) => {
                for job in jobs {
                    require(self.job(&job.id).is_none())?;
                    self.put_job(job);
                }
            }
            Chunk::Catalog(records) => {
                for record in records {
                    let old = self.put_catalog_record(record);
                    require(old.is_none())?;
                }
            }
            Chunk::Meters(records) => {
                for record in records {
                    let is_new = self.put_meter(record);
                    require(is_new)?;
                }
            }
            Chunk::Backups(backups) => {
                require(self.backups.is_none())?;
                self.put_backups(backups);
            }
            Chunk::Timeline(timeline) => {
                require(self.timeline.is_none())?;
                self.put_timeline(timeline);
            }
            Chunk::Head(_) | Chunk::End(_) => return None,
        }
        Some(())
    }
}

/// A decoded chunk with its record digests. Producing it is most of the cost of a load, and can run in parallel.
pub struct SnapshotPiece {
    chunk: Chunk,
    sum: RecordSum,
}

impl SnapshotPiece {
    /// Decodes the chunk at `index`.
    ///
    /// # Errors
    /// See [`SnapshotError`].
    pub fn read<E: std::error::Error + 'static>(
        index: usize,
        chunk: Result<Vec<u8>, E>,
    ) -> Result<Self, SnapshotError<E>> {
        let bytes = chunk.map_err(|error| SnapshotError::Source(index, error))?;
        if bytes.len() > MAX_CHUNK_BYTES {
            return Err(SnapshotError::Decode(index, format!("it is longer than {MAX_CHUNK_BYTES} bytes")));
        }
        let mut chunk: Chunk =
            decode(&bytes).map_err(|error| SnapshotError::Decode(index, error.to_string()))?;
        if let Chunk::Head(Head { cluster: Some(cluster), .. }) = &chunk
            && cluster.version > CLUSTER_VERSION
        {
            return Err(SnapshotError::NewerCluster(cluster.version));
        }
        let sum = chunk.sum().ok_or(SnapshotError::OutOfPlace(index))?;
        if let Chunk::Sandboxes(sandboxes) = &mut chunk {
            let mut interner = Interner::default();
            for sandbox in sandboxes {
                interner.intern(sandbox.record_mut());
            }
        }
        Ok(Self { chunk, sum })
    }
}

/// Gathers items into vectors of `size`.
fn batches<T>(mut items: impl Iterator<Item = T>, size: usize) -> impl Iterator<Item = Vec<T>> {
    std::iter::from_fn(move || {
        Some(items.by_ref().take(size).collect::<Vec<_>>()).filter(|batch| !batch.is_empty())
    })
}
