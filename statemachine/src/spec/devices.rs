//! Devices: what a sandbox requests, and which of an agent's devices satisfy that.
//!
//! Names are those of the Container Device Interface (CDI). A kind is `VENDOR/CLASS`, and a device is `KIND=NAME`. A device
//! is capacity, like a host port: an allocation holds it until it is released, and no two allocations hold the same one.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

/// The most kinds of device that one sandbox requests. Placement matches each against every device of an agent.
pub const MAX_DEVICE_KINDS: usize = 8;
/// The most devices that an agent offers, and so that a sandbox requests. They are part of the agent's record.
pub const MAX_AGENT_DEVICES: usize = 256;
/// The longest name of a device, with its kind.
pub const MAX_DEVICE_NAME_BYTES: usize = 256;

/// The kind that stands for any one kind of this class.
const ANY_GPU: &str = "gpu";

/// A number of devices of one kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeviceRequest {
    /// `VENDOR/CLASS`, or `gpu` for any one kind of that class.
    pub kind: SmolStr,
    /// At least 1.
    pub count: u32,
}

/// Why a text is not a [`DeviceRequest`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidDevice {
    /// The part before `=`.
    #[error(
        "{0:?} is not a kind of device; use `gpu`, or the VENDOR/CLASS of a CDI file, such as nvidia.com/gpu"
    )]
    Kind(String),
    /// The part after `=`.
    #[error("{0:?} is not a number of devices; use KIND=COUNT with a count from 1 to {MAX_AGENT_DEVICES}")]
    Count(String),
}

impl DeviceRequest {
    pub(crate) fn check(&self) -> Result<(), InvalidDevice> {
        if self.kind != ANY_GPU && !is_kind(&self.kind) {
            Err(InvalidDevice::Kind(excerpt(&self.kind)))
        } else if !(1..=MAX_AGENT_DEVICES).contains(&(self.count as usize)) {
            Err(InvalidDevice::Count(self.count.to_string()))
        } else {
            Ok(())
        }
    }

    /// Whether devices of this kind satisfy it.
    pub(crate) fn accepts(&self, kind: &str) -> bool {
        self.kind == kind
            || (self.kind == ANY_GPU && kind.split_once('/').is_some_and(|(_, class)| class == ANY_GPU))
    }

    /// The devices of each kind that satisfies it, out of a sorted list.
    pub(crate) fn candidates<'a, 'n>(
        &self,
        names: &'a [&'n SmolStr],
    ) -> impl Iterator<Item = &'a [&'n SmolStr]> {
        names.chunk_by(|a, b| kind_of(a) == kind_of(b)).filter(|alike| self.accepts(kind_of(alike[0])))
    }
}

impl FromStr for DeviceRequest {
    type Err = InvalidDevice;

    /// Parses `KIND[=COUNT]`.
    fn from_str(text: &str) -> Result<Self, InvalidDevice> {
        let (kind, count) = text.split_once('=').unwrap_or((text, "1"));
        let count = count.parse().map_err(|_| InvalidDevice::Count(excerpt(count)))?;
        let request = Self { kind: kind.into(), count };
        request.check().map(|()| request)
    }
}

impl fmt::Display for DeviceRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count {
            1 => f.write_str(&self.kind),
            count => write!(f, "{}={count}", self.kind),
        }
    }
}

/// The start of a caller's text, which keeps an error short.
fn excerpt(text: &str) -> String {
    text.chars().take(64).collect()
}

/// The kind in a device's name.
pub(crate) fn kind_of(name: &str) -> &str {
    name.split_once('=').map_or(name, |(kind, _)| kind)
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.:".contains(&byte))
}

fn is_kind(text: &str) -> bool {
    text.len() <= MAX_DEVICE_NAME_BYTES
        && text.split_once('/').is_some_and(|(vendor, class)| is_word(vendor) && is_word(class))
}

/// Whether an agent may offer a device of this name, which must be `VENDOR/CLASS=NAME`.
pub fn is_device_name(text: &str) -> bool {
    text.len() <= MAX_DEVICE_NAME_BYTES
        && text.split_once('=').is_some_and(|(kind, name)| is_kind(kind) && is_word(name))
}

/// Chooses devices for all requests out of the sorted names of the available ones.
///
/// # Errors
/// The first request that cannot be satisfied.
pub(crate) fn assign<'r, 'n>(
    requests: &'r [DeviceRequest],
    available: impl Iterator<Item = &'n SmolStr>,
) -> Result<Vec<SmolStr>, &'r DeviceRequest> {
    let mut chosen = Vec::new();
    if requests.is_empty() {
        return Ok(chosen);
    }
    let mut left: Vec<_> = available.collect();
    // `gpu` goes last, so that it takes nothing that a request for one kind needs.
    let exact = requests.iter().filter(|request| request.kind != ANY_GPU);
    for request in exact.chain(requests.iter().filter(|request| request.kind == ANY_GPU)) {
        let found = request.candidates(&left).find_map(|alike| alike.get(..request.count as usize));
        let found = found.ok_or(request)?.to_vec();
        left.retain(|name| found.binary_search(name).is_err());
        chosen.extend(found.into_iter().cloned());
    }
    chosen.sort_unstable();
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_a_kind_with_an_optional_count() {
        for text in ["gpu", "gpu=256", "nvidia.com/gpu=2", "example.com/loop"] {
            assert_eq!(text.parse::<DeviceRequest>().unwrap().to_string(), text);
        }
        for text in ["", "tpu", "/dev/kvm", "a/b/c", "a b/c", "=1"] {
            assert!(matches!(text.parse::<DeviceRequest>(), Err(InvalidDevice::Kind(_))), "{text}");
        }
        for text in ["gpu=0", "gpu=257", "gpu=", "gpu=-1", "nvidia.com/gpu=all"] {
            assert!(matches!(text.parse::<DeviceRequest>(), Err(InvalidDevice::Count(_))), "{text}");
        }
    }

    #[test]
    fn gpu_takes_one_kind_and_leaves_what_other_requests_need() {
        let offered = ["a.com/gpu=0", "b.com/gpu=0", "b.com/gpu=1", "b.com/nic=0"].map(SmolStr::new);
        let assigned = |requests: &[&str]| {
            let requests: Vec<DeviceRequest> = requests.iter().map(|text| text.parse().unwrap()).collect();
            assign(&requests, offered.iter()).map(|names| names.join(" ")).map_err(ToString::to_string)
        };
        assert_eq!(assigned(&["gpu=2"]).unwrap(), "b.com/gpu=0 b.com/gpu=1");
        assert_eq!(assigned(&["gpu", "a.com/gpu"]).unwrap(), "a.com/gpu=0 b.com/gpu=0");
        assert_eq!(assigned(&["gpu=3"]).unwrap_err(), "gpu=3");
        assert_eq!(assigned(&["gpu=2", "b.com/gpu"]).unwrap_err(), "gpu=2");
    }
}
