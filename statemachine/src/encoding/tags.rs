//! Tagged fields: optional fields that can be added to any stored or forwarded type without a new format.
//!
//! ```text
//! absent:   no bytes at all
//! present:  0xFF | cluster version (varint) | number (varint) | the value
//! ```
//!
//! bincode starts no integer, length, variant, `bool` or `Option` with `0xFF`, so one byte of lookahead tells a tag from
//! the fixed field behind it. A value without tagged fields has the bytes, and so the digest, that it always had.
//!
//! To add a field, append an alias below and declare an `Option` with `#[serde(with = "tags::Alias")]` anywhere **before**
//! a fixed field of its struct or variant. That fixed field must not start with a raw byte (`u8`, or an array such as a
//! digest). Never reuse a tag, and never move a released field.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// [`crate::AgentSpec::capabilities`].
pub(crate) type Capabilities = Tag<4, 1>;
/// [`crate::SharedSpec::runtime_class`].
pub(crate) type RuntimeClass = Tag<4, 2>;
/// [`crate::AgentSpec::disk_bytes`].
pub(crate) type DiskBytes = Tag<5, 1>;
/// [`crate::SharedSpec::volumes`].
pub(crate) type Mounts = Tag<5, 2>;
/// [`crate::CreateSandbox::volumes`].
pub(crate) type VolumeRequests = Tag<5, 3>;
/// [`crate::Subject::volume`].
pub(crate) type VolumeSubject = Tag<5, 4>;
/// [`crate::SandboxUpdate::envs`].
pub(crate) type EnvChange = Tag<5, 5>;
/// [`crate::Shortage::volumes`].
pub(crate) type VolumeShortage = Tag<5, 6>;
/// [`crate::SharedSpec::isolation`].
pub(crate) type Isolation = Tag<7, 1>;
/// [`crate::SharedSpec::secrets`] and [`crate::EnvChange::secrets`].
pub(crate) type Secrets = Tag<7, 2>;
/// [`crate::SharedSpec::options`].
pub(crate) type Options = Tag<8, 1>;
/// [`crate::SharedSpec::origin`].
pub(crate) type Origin = Tag<8, 2>;
/// [`crate::CreateSandbox::from_template`].
pub(crate) type FromTemplate = Tag<8, 3>;
/// [`crate::Status::suspension`].
pub(crate) type Suspension = Tag<8, 4>;
/// [`crate::SharedSpec::job`].
pub(crate) type Job = Tag<9, 1>;
/// [`crate::Volume::vm_written`] and [`crate::Checkpoint::vm_written`].
pub(crate) type VmWritten = Tag<10, 1>;
/// [`crate::Volume::memory`].
pub(crate) type Memory = Tag<10, 2>;
/// `mode` in [`crate::Command::StartSandbox`].
pub(crate) type StartMode = Tag<10, 3>;
/// [`crate::FromTemplate::namespace`] and [`crate::TemplateOrigin::namespace`].
pub(crate) type TemplateNamespace = Tag<10, 4>;
/// [`crate::SandboxOptions::no_memory_snapshot`].
pub(crate) type NoMemorySnapshot = Tag<10, 5>;
/// [`crate::PoolStatus::memory_snapshot`].
pub(crate) type MemorySnapshot = Tag<10, 6>;
/// [`crate::Fork::memory`].
pub(crate) type ForkMemory = Tag<10, 7>;
/// [`crate::Volume::damage`] and [`crate::VolumeSnapshot::damage`].
pub(crate) type Damage = Tag<11, 1>;
/// [`crate::CheckpointOffer::repair`].
pub(crate) type Repair = Tag<11, 2>;
/// [`crate::Restored::backup_time`].
pub(crate) type BackupTime = Tag<11, 3>;
/// [`crate::Status::resumed`].
pub(crate) type Resumed = Tag<11, 20>;
/// [`crate::SshKey::verified`].
pub(crate) type Verified = Tag<11, 30>;
/// [`crate::Shortage::missing`].
pub(crate) type MissingCapability = Tag<11, 40>;
/// [`crate::SharedSpec::cluster_image`].
pub(crate) type ClusterImage = Tag<12, 1>;
/// [`crate::SharedSpec::build`].
pub(crate) type Build = Tag<12, 2>;
/// [`crate::SandboxOptions::on_expiry`] and [`crate::SandboxUpdate::on_expiry`].
pub(crate) type OnExpiry = Tag<13, 1>;
/// [`crate::Fork::stopped`].
pub(crate) type ForkStopped = Tag<13, 2>;
/// [`crate::Fork::envs`].
pub(crate) type ForkEnvs = Tag<13, 3>;
/// [`crate::SandboxOptions::egress_options`].
pub(crate) type EgressOptions = Tag<14, 1>;
/// [`crate::SandboxUpdate::egress`].
pub(crate) type EgressChange = Tag<14, 2>;
/// [`crate::JobInput::options`] and [`crate::SharedSpec::job_needs`].
pub(crate) type JobOptions = Tag<15, 1>;
/// [`crate::JobResult::details`].
pub(crate) type JobDetails = Tag<15, 2>;
/// [`crate::JobInput::note`] and [`crate::Job::note`].
pub(crate) type JobNote = Tag<15, 3>;
/// [`crate::SharedSpec::lifetime_end`].
pub(crate) type LifetimeEnd = Tag<16, 1>;
/// [`crate::NamedTemplate::shared`].
pub(crate) type Shared = Tag<16, 2>;
/// [`crate::Token::rotation`].
pub(crate) type Rotation = Tag<16, 3>;
/// [`crate::Cluster::metered_since`].
pub(crate) type MeteredSince = Tag<16, 4>;
/// [`crate::Explanation::queue_position`].
pub(crate) type QueuePosition = Tag<16, 5>;
/// [`crate::Token::signing_key`].
pub(crate) type SigningKey = Tag<16, 6>;
/// [`crate::JobInput::callback`] and [`crate::Job::callback`].
pub(crate) type JobCallback = Tag<17, 1>;
/// [`crate::EgressHeader::encoded`].
pub(crate) type EncodedHeader = Tag<17, 2>;
/// [`crate::SandboxRules::stop_on_expiry`] and [`crate::RulesChange::stop_on_expiry`].
pub(crate) type StopOnExpiry = Tag<17, 3>;
/// [`crate::SharedSpec::run_limit`].
pub(crate) type RunLimit = Tag<17, 4>;
/// `queue` in [`crate::CreateSandbox`], [`crate::Fork`] and [`crate::Command::StartSandbox`].
pub(crate) type QueueTimeout = Tag<17, 80>;
/// [`crate::Status::wait`].
pub(crate) type Wait = Tag<17, 81>;
/// [`crate::Shortage::held`].
pub(crate) type HeldCapacity = Tag<17, 82>;
/// [`crate::SandboxOptions::always_pull`].
pub(crate) type AlwaysPull = Tag<17, 50>;
/// [`crate::SandboxOptions::builder`].
pub(crate) type Builder = Tag<17, 51>;
/// [`crate::Agent::pressure`] and [`crate::Shortage::under_pressure`].
pub(crate) type Pressure = Tag<17, 70>;
/// [`crate::SandboxRules::max_build_disk_bytes`] and [`crate::SandboxOptions::build_disk_bytes`].
pub(crate) type BuildDisk = Tag<17, 71>;
/// [`crate::SandboxOptions::nesting`] and [`crate::Grants::nesting`].
pub(crate) type Nesting = Tag<17, 90>;
/// [`crate::SandboxOptions::show_limits`].
pub(crate) type ShowLimits = Tag<17, 91>;
/// [`crate::SandboxOptions::save_memory`].
pub(crate) type SaveMemory = Tag<17, 100>;
/// [`crate::SandboxOptions::idle_cpu_millis`].
pub(crate) type IdleCpu = Tag<17, 101>;
/// [`crate::SandboxOptions::image_mounts`].
pub(crate) type ImageMounts = Tag<17, 102>;
/// [`crate::SandboxUpdate::resources`].
pub(crate) type Resize = Tag<17, 103>;
/// [`crate::Fork::files_only`].
pub(crate) type ForkFilesOnly = Tag<17, 104>;
/// [`crate::Fork::image`].
pub(crate) type ForkImage = Tag<17, 105>;
/// [`crate::JobOptions::scores`].
pub(crate) type JobScores = Tag<17, 110>;
/// [`crate::Header::cause`] and [`crate::Status::recorded_cause`].
pub(crate) type Cause = Tag<18, 1>;
/// [`crate::SharedSpec::kept_files`].
pub(crate) type KeptFiles = Tag<18, 2>;
/// [`crate::Volume::discarded`].
pub(crate) type Discarded = Tag<18, 3>;
/// [`crate::SandboxOptions::no_activity`].
pub(crate) type NoActivity = Tag<18, 4>;
/// [`crate::Token::earlier_uses`].
pub(crate) type EarlierUses = Tag<18, 5>;
/// [`crate::SandboxUpdate::image`].
pub(crate) type ImageChange = Tag<18, 6>;
/// [`crate::SshKey::boxes_of`], and the same in the commands that add a key.
pub(crate) type BoxesOf = Tag<18, 7>;
/// [`crate::SandboxOptions::host_mounts`] and [`crate::Capabilities::host_dirs`].
pub(crate) type HostDirs = Tag<18, 50>;
/// [`crate::EgressRules::reverse_forwarding`].
pub(crate) type ReverseForwarding = Tag<18, 30>;
/// [`crate::SandboxUpdate::ttl`].
pub(crate) type Ttl = Tag<19, 1>;
/// [`crate::SharedSpec::layer`].
pub(crate) type Layer = Tag<19, 2>;
/// [`crate::SharedSpec::lost_files`].
pub(crate) type LostFiles = Tag<19, 3>;
/// [`crate::SandboxOptions::keep_files`] and [`crate::SandboxUpdate::keep_files`].
pub(crate) type KeepFiles = Tag<19, 4>;
/// [`crate::ImageContent::base`].
pub(crate) type BaseImage = Tag<19, 5>;
/// [`crate::Agent::shut_down`].
pub(crate) type ShutDown = Tag<19, 6>;
/// [`crate::SandboxRules::sdk`] and [`crate::RulesChange::sdk`].
pub(crate) type SdkDefaults = Tag<19, 7>;
/// [`crate::SandboxRules::overcommit`], [`crate::RulesChange::overcommit`] and [`crate::Shape::overcommit`].
pub(crate) type Overcommit = Tag<19, 8>;
/// [`crate::Held::allotment`], and the same in the event that allocates.
pub(crate) type Allotment = Tag<19, 9>;
/// [`crate::SandboxUpdate::reservation`] and [`crate::SandboxCreated::reservation`].
pub(crate) type Reservation = Tag<19, 10>;
/// `devices` in options, shapes, grants, quotas, shortages and the specs of agents.
pub(crate) type Devices = Tag<19, 11>;
/// `owner` in specs, volumes, snapshots, jobs, SSH keys and the subjects of events.
pub(crate) type Owner = Tag<19, 12>;
/// [`crate::Token::login`] and [`crate::Principal::subject`].
pub(crate) type Login = Tag<19, 13>;
/// [`crate::Token::creators`], and the same in the events that create and rotate a token.
pub(crate) type Creators = Tag<19, 14>;
/// [`crate::Token::last_used`].
pub(crate) type LastUsed = Tag<19, 15>;
/// [`crate::Principal::acts_for`].
pub(crate) type ActsFor = Tag<19, 16>;

/// The first byte of a tag.
pub(super) const MARKER: u8 = 0xFF;

/// The type name by which a tagged field asks the decoder to look ahead.
pub(super) const LOOKAHEAD: &str = "$tagged";

/// Names a field by the cluster version that introduced it and a number within that version.
pub(crate) struct Tag<const VERSION: u16, const NUMBER: u16>;

impl<const VERSION: u16, const NUMBER: u16> Tag<VERSION, NUMBER> {
    #[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
    pub(crate) fn serialize<T: Serialize, S: Serializer>(
        field: &Option<T>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        match field {
            Some(value) => (MARKER, VERSION, NUMBER, value).serialize(to),
            None => to.serialize_unit(),
        }
    }

    pub(crate) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<T>, D::Error> {
        from.deserialize_tuple_struct(LOOKAHEAD, key(VERSION, NUMBER), Field(PhantomData))
    }
}

/// A tag as one number, which is all that serde lets a field pass to the decoder.
pub(super) fn key(version: u16, number: u16) -> usize {
    usize::from(version) << 16 | usize::from(number)
}

struct Field<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for Field<T> {
    type Value = Option<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a tagged field")
    }

    fn visit_none<E>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_some<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        T::deserialize(from).map(Some)
    }

    /// bincode's own decoder cannot look ahead. It reads values without tagged fields, and fails at a marker.
    fn visit_seq<A: SeqAccess<'de>>(self, _: A) -> Result<Self::Value, A::Error> {
        Ok(None)
    }
}
