//! Helpers for the image tests.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use sandkeeper_agent::images::{Images, ImagesConfig, RegistryConfig};
use test_containerd::Containerd;

/// Images of that containerd, with settings of the test's own.
pub fn images_with(containerd: &Containerd, registries: RegistryConfig) -> Images {
    let config = ImagesConfig { registries, ..ImagesConfig::default() };
    Images::at(&containerd.address(), config).expect("a good socket")
}

/// Images of that containerd.
pub fn images(containerd: &Containerd) -> Images {
    images_with(containerd, RegistryConfig::default())
}

/// Runs containerd's garbage collector, and waits for it.
pub fn collect(containerd: &Containerd) {
    // A synchronous deletion waits for a collection.
    containerd.ctr(&["leases", "create", "--id", "collect"]);
    containerd.ctr(&["leases", "delete", "--sync", "collect"]);
}

/// Deterministic, incompressible bytes.
pub fn noise(bytes: usize, seed: u64) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    StdRng::seed_from_u64(seed).fill_bytes(&mut noise);
    noise
}
