//! Tests of the whole state machine: readable scripts, property tests and golden bytes.

mod access;
mod bounds;
mod bytes;
mod capabilities;
mod golden;
mod kept_settings;
mod known_failures;
mod limits;
mod mass_loss;
mod memory;
mod pressure;
mod properties;
mod requests;
mod scenarios;
mod scenarios_of_agents;
mod scenarios_of_clusters;
mod scenarios_of_life;
mod scenarios_of_many;
mod script;
mod silent_agents;
mod streams;
mod templates;
mod timeline;
mod version_17;
mod volumes;
pub(crate) mod world;

/// A configuration under which a property test tries the same cases on every run.
pub(crate) fn seeded(cases: u32) -> proptest::test_runner::Config {
    let rng_seed = proptest::test_runner::RngSeed::Fixed(1);
    proptest::test_runner::Config { cases, rng_seed, failure_persistence: None, ..Default::default() }
}
