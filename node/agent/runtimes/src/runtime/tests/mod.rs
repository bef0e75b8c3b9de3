//! The tests that containers pass under containerd, and under the runtime `oci` with crun and with runc.

/// Defines three tests for each generic function.
macro_rules! with_every_engine {
    ($needs:literal: $($test:ident,)*) => {
        with_every_engine!(containerd, super::Containerd, $needs, $($test)*);
        with_every_engine!(crun, super::Oci<false>, $needs, $($test)*);
        with_every_engine!(runc, super::Oci<true>, $needs, $($test)*);
    };
    ($name:ident, $engine:ty, $needs:literal, $($test:ident)*) => {
        mod $name {$(
            #[tokio::test(flavor = "multi_thread")]
            #[ignore = $needs]
            async fn $test() {
                Box::pin(super::$test::<$engine>()).await;
            }
        )*}
    };
}

mod defaults;
mod life_cycle;
mod oci;
mod supervisor;
mod volumes;

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use sandkeeper_agent_base::spec::NetworkMode;
use sandkeeper_agent_settings::ContainerdConfig;
use serde_json::json;
use test_containerd::{Archive, Containerd};

use self::oci::Oci;
use super::container::RUNTIME_CLASS;
use super::container::testing::*;
use super::*;
