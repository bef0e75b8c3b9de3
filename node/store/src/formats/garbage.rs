//! The garbage list: objects that a collection found unreferenced. This is a stored format. The date is in the name.

use super::envelope::{DecodeError, Format};
use super::names::ObjectId;
use crate::error::Error;

const FORMAT: Format = Format { magic: *b"SKVOLGAR", version: 1 };

/// The most objects that are written into one list, which then takes about 4 MiB.
pub(crate) const MAX_OBJECTS: usize = 100_000;

pub(crate) fn encode(objects: &[ObjectId]) -> Result<Vec<u8>, Error> {
    FORMAT.encode(&objects)
}

pub(crate) fn decode(bytes: &[u8]) -> Result<Vec<ObjectId>, DecodeError> {
    FORMAT.decode(bytes)
}
