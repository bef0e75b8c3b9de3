//! Entries: what one Raft log entry carries, and its encoded form.
//!
//! ```text
//! byte  0        format version: 3 from cluster version 4 on, otherwise 2
//! bytes 1..9     base revision, u64 little-endian
//! bytes 9..17    decided term, u64 little-endian
//! bytes 17..25   time of the first event, i64 little-endian, unix nanoseconds
//! bytes 25..29   number of events, u32 little-endian
//! bytes 29..     the events, one after another (see `encoding`)
//! ```

use bytes::Bytes;
use serde::Deserialize;

use crate::encoding::{Decoder, encode_into};
use crate::event::Event;
use crate::values::ids::{Revision, Term, Timestamp};
use crate::version::{CLUSTER_VERSION, TAGGED_FIELDS_SINCE};

/// The newest entry format. It is format 2 with tagged fields allowed; the number makes older programs refuse it clearly.
pub const ENTRY_FORMAT: u8 = 3;

/// The format of clusters whose version has no tagged fields. No release wrote format 1.
const UNTAGGED_FORMAT: u8 = 2;

/// The maximum size of an encoded entry, in bytes. A request is at most 1 MiB; the rest is for the events it causes.
pub const MAX_ENTRY_BYTES: usize = 1024 * 1024 + 256 * 1024;

pub(crate) const FIXED_BYTES: usize = 29;

/// The minimum size of an event: one byte for each header field and one for its kind.
const LEAST_EVENT_BYTES: usize = 6;

/// A batch of events, decided together on one state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The revision of the state that it was decided on: its first event gets the next one.
    pub base_revision: Revision,
    /// The term of the leader that decided it.
    pub decided_term: Term,
    /// The time of the first event; event i has `time + i` nanoseconds.
    pub time: Timestamp,
    /// In history order. A boxed slice has no spare capacity, which matters because many entries stay in memory.
    pub events: Box<[Event]>,
    encoded: Bytes,
}

/// The fixed part of an encoded entry. It determines whether the entry applies, and which revisions it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryHead {
    /// See [`Entry::base_revision`].
    pub base_revision: Revision,
    /// See [`Entry::decided_term`].
    pub decided_term: Term,
    /// The declared number of events.
    pub events: u32,
}

/// Why an entry cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Shorter than the fixed part.
    #[error("an entry must have at least {FIXED_BYTES} bytes, but this one has {0}")]
    TooShort(usize),
    /// Longer than any entry that is ever written.
    #[error("an entry must have at most {MAX_ENTRY_BYTES} bytes, but this one has {0}")]
    TooLong(usize),
    /// Written by a newer program.
    #[error("the entry has format {0}, but this binary reads format {ENTRY_FORMAT}; upgrade it")]
    NewerFormat(u8),
    /// Written before the first release.
    #[error(
        "the entry has pre-release format {0}, but this binary reads format {ENTRY_FORMAT}; start with an empty data \
         directory"
    )]
    OlderFormat(u8),
    /// The events do not decode.
    #[error("cannot decode the events: {0}")]
    Events(String),
    /// Bytes are left after the events.
    #[error("{0} unexpected bytes after the events")]
    Trailing(usize),
    /// It raises the cluster to a version that this program does not read.
    #[error("the cluster has version {0}; this program reads up to version {CLUSTER_VERSION}: upgrade it")]
    NewerCluster(u32),
}

impl Entry {
    /// Creates an entry in the oldest format that holds its events.
    ///
    /// # Panics
    /// If there are 2^32 events, which [`MAX_ENTRY_BYTES`] excludes.
    pub fn new(base_revision: Revision, decided_term: Term, time: Timestamp, events: Vec<Event>) -> Self {
        let mut body = Vec::with_capacity(FIXED_BYTES + events.len() * 128);
        body.resize(FIXED_BYTES, 0);
        for event in &events {
            encode_into(event, &mut body);
        }
        let version = events.iter().map(Event::min_cluster_version).max().unwrap_or(0);
        Self::from_body(version, base_revision, decided_term, time, events, body)
    }

    /// Creates an entry from events that are encoded in `body` after [`FIXED_BYTES`] reserved bytes.
    pub(crate) fn from_body(
        cluster_version: u32,
        base_revision: Revision,
        decided_term: Term,
        time: Timestamp,
        events: Vec<Event>,
        mut body: Vec<u8>,
    ) -> Self {
        let events = events.into_boxed_slice();
        let count = u32::try_from(events.len()).expect("the size of an entry bounds its events");
        body[0] = if cluster_version >= TAGGED_FIELDS_SINCE { ENTRY_FORMAT } else { UNTAGGED_FORMAT };
        body[1..9].copy_from_slice(&base_revision.to_le_bytes());
        body[9..17].copy_from_slice(&decided_term.to_le_bytes());
        body[17..25].copy_from_slice(&time.0.to_le_bytes());
        body[25..29].copy_from_slice(&count.to_le_bytes());
        Self { base_revision, decided_term, time, events, encoded: body.into_boxed_slice().into() }
    }

    /// The encoded form.
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// Its approximate memory use in bytes: the encoded form, the events, and their strings, which duplicate most of
    /// the encoded form.
    pub fn memory_bytes(&self) -> usize {
        2 * self.encoded.len() + size_of_val(&*self.events)
    }

    /// Reads the encoded form.
    ///
    /// # Errors
    /// See [`DecodeError`]. Never panics, whatever the bytes.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        if bytes.len() > MAX_ENTRY_BYTES {
            return Err(DecodeError::TooLong(bytes.len()));
        }
        let fixed: &[u8; FIXED_BYTES] = bytes.first_chunk().ok_or(DecodeError::TooShort(bytes.len()))?;
        match fixed[0] {
            UNTAGGED_FORMAT..=ENTRY_FORMAT => {}
            older if older < UNTAGGED_FORMAT => return Err(DecodeError::OlderFormat(older)),
            newer => return Err(DecodeError::NewerFormat(newer)),
        }
        let mut count = [0; 4];
        count.copy_from_slice(&fixed[25..29]);
        let count = u32::from_le_bytes(count);
        let mut decoder = Decoder::new(&bytes[FIXED_BYTES..]);
        // Bound the allocation by the input length, whatever count the input declares.
        let mut events = Vec::with_capacity((count as usize).min(decoder.remaining() / LEAST_EVENT_BYTES));
        for _ in 0..count {
            let event =
                Event::deserialize(&mut decoder).map_err(|error| DecodeError::Events(error.to_string()))?;
            if let Some(newer) = event.kind.new_cluster_version().filter(|version| *version > CLUSTER_VERSION)
            {
                return Err(DecodeError::NewerCluster(newer));
            }
            events.push(event);
        }
        if decoder.remaining() > 0 {
            return Err(DecodeError::Trailing(decoder.remaining()));
        }
        Ok(Self {
            base_revision: u64_at(fixed, 1),
            decided_term: u64_at(fixed, 9),
            time: Timestamp(u64_at(fixed, 17).cast_signed()),
            events: events.into_boxed_slice(),
            encoded: bytes.clone(),
        })
    }

    /// Reads the head of an encoded entry, which is the same in all formats. None if the format is unknown.
    pub fn peek(bytes: &[u8]) -> Option<EntryHead> {
        let fixed: &[u8; FIXED_BYTES] = bytes.first_chunk()?;
        let events = u32::from_le_bytes([fixed[25], fixed[26], fixed[27], fixed[28]]);
        (1..=ENTRY_FORMAT).contains(&fixed[0]).then(|| EntryHead {
            base_revision: u64_at(fixed, 1),
            decided_term: u64_at(fixed, 9),
            events,
        })
    }

    /// The time of event `index`.
    pub fn time_of(&self, index: usize) -> Timestamp {
        self.time.plus(index as i64)
    }

    /// The revision after the last event, if it is applied.
    pub fn last_revision(&self) -> Revision {
        self.base_revision + self.events.len() as u64
    }
}

fn u64_at(bytes: &[u8; FIXED_BYTES], at: usize) -> u64 {
    let mut value = [0; 8];
    value.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(value)
}
