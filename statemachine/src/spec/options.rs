//! Optional behaviour of a sandbox.
//!
//! A flag is stored as an `Option<()>`, because a [tagged field](tags) takes no bytes while it is absent. Read flags through
//! their methods.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::access::egress_rules::{EgressChange, EgressOptions, EgressRules, is_network};
use crate::encoding::tags;
use crate::image_name::ClusterImage;
use crate::spec::devices::DeviceRequest;
use crate::spec::host_dirs::HostMount;

/// Optional behaviour of a sandbox. The default selects none of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SandboxOptions {
    /// The main command is process 1 of its container.
    pub no_init: bool,
    /// Setuid programs may gain privileges.
    pub allow_setuid: bool,
    /// As a virtual machine of a template, it boots instead of starting from a golden memory snapshot.
    #[serde(with = "tags::NoMemorySnapshot")]
    pub no_memory_snapshot: Option<()>,
    /// It is paused when it expires. None: it is terminated.
    #[serde(with = "tags::OnExpiry")]
    pub on_expiry: Option<ExpiryPolicy>,
    /// Its other egress settings; never the default. Read it through [`Self::egress_options`].
    #[serde(with = "tags::EgressOptions")]
    pub egress_options: Option<Box<EgressOptions>>,
    /// Each start asks the registry what the image's tag means.
    #[serde(with = "tags::AlwaysPull")]
    pub always_pull: Option<()>,
    /// Set if it runs a build that has options.
    #[serde(with = "tags::Builder")]
    pub builder: Option<BuilderNeeds>,
    /// The most disk space of the build that it runs, from the quota of its namespace.
    #[serde(with = "tags::BuildDisk")]
    pub build_disk_bytes: Option<u64>,
    /// It can run containers and sandboxes of its own.
    #[serde(with = "tags::Nesting")]
    pub nesting: Option<()>,
    /// Its programs see its CPU and memory limits as the size of the machine.
    #[serde(with = "tags::ShowLimits")]
    pub show_limits: Option<()>,
    /// As a container, it has a machine volume, to which a suspend saves it.
    #[serde(with = "tags::SaveMemory")]
    pub save_memory: Option<()>,
    /// It is not idle while it uses at least this many thousandths of a CPU.
    #[serde(with = "tags::IdleCpu")]
    pub idle_cpu_millis: Option<u32>,
    /// The images that it mounts read-only; never an empty list. Read it through [`Self::image_mounts`].
    #[serde(with = "tags::ImageMounts")]
    pub image_mounts: Option<Vec<ImageMount>>,
    /// Its agent records no activity.
    #[serde(with = "tags::NoActivity")]
    pub no_activity: Option<()>,
    /// The host directories that it mounts; never an empty list. Read it through [`Self::host_mounts`].
    #[serde(with = "tags::HostDirs")]
    pub host_mounts: Option<Vec<HostMount>>,
    /// Only a reset, a terminate and a new image erase its files.
    #[serde(with = "tags::KeepFiles")]
    pub keep_files: Option<()>,
    /// The devices that it gets for itself; never an empty list. Read it through [`Self::devices`].
    #[serde(with = "tags::Devices")]
    pub devices: Option<Vec<DeviceRequest>>,
    /// The only networks that it may connect to, in CIDR notation. None: all that its agent allows.
    pub egress: Option<Vec<SmolStr>>,
    /// What happens when nobody is connected to it.
    pub idle: Option<IdlePolicy>,
}

/// A cluster image whose files a container sees read-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ImageMount {
    /// The name that the caller gave.
    pub name: String,
    /// The mount path.
    pub path: String,
    /// The cluster image that `name` resolves to. The decider fills this in.
    pub image: Option<ClusterImage>,
}

impl ImageMount {
    /// Parses `NAME:/PATH`.
    ///
    /// # Errors
    /// What is wrong with the text.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (name, _) =
            text.split_once(":/").filter(|(name, _)| !name.is_empty()).ok_or("must be NAME:/PATH")?;
        let path =
            crate::volume::check_path(&text[name.len() + 1..]).map_err(|why| format!("the path {why}"))?;
        Ok(Self { name: name.to_owned(), path, image: None })
    }
}

/// Pauses a sandbox when it expires, instead of terminating it. See [`crate::Status::is_paused`].
///
/// Such a sandbox gets a new expiry time with every pause and every resume, whatever their cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ExpiryPolicy {
    /// Whether it is suspended or stopped.
    pub action: IdleAction,
    /// It is terminated this many nanoseconds after a pause. None: never.
    pub paused_retention: Option<i64>,
    /// It expires again this many nanoseconds after a resume or start.
    pub resume_ttl: i64,
    /// Any use resumes it while it is suspended.
    pub auto_resume: bool,
}

impl ExpiryPolicy {
    /// A policy that keeps a paused sandbox until a caller resumes or terminates it.
    pub fn new(action: IdleAction, resume_ttl: i64) -> Self {
        Self { action, paused_retention: None, resume_ttl, auto_resume: false }
    }
}

/// What happens to a sandbox that nobody is connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdlePolicy {
    /// After how long, in nanoseconds.
    pub timeout: i64,
    /// What happens.
    pub action: IdleAction,
}

/// See [`IdlePolicy`] and [`ExpiryPolicy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum IdleAction {
    /// The sandbox is suspended.
    Suspend,
    /// The sandbox is stopped.
    Stop,
}

/// The agent that a build with options needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum BuilderNeeds {
    /// Any that supports the options.
    Options,
    /// One that also builds for amd64.
    Amd64,
    /// One that also builds for arm64.
    Arm64,
}

/// The part of [`SandboxOptions`] that placement depends on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OptionNeeds {
    pub(crate) setuid: bool,
    #[serde(with = "tags::OnExpiry")]
    pub(crate) freeze: Option<()>,
    #[serde(with = "tags::EgressOptions")]
    pub(crate) egress_names: Option<()>,
    #[serde(with = "tags::AlwaysPull")]
    pub(crate) always_pull: Option<()>,
    #[serde(with = "tags::Builder")]
    pub(crate) builder: Option<BuilderNeeds>,
    #[serde(with = "tags::BuildDisk")]
    pub(crate) build_disk: Option<()>,
    #[serde(with = "tags::Nesting")]
    pub(crate) nesting: Option<()>,
    #[serde(with = "tags::ShowLimits")]
    pub(crate) show_limits: Option<()>,
    #[serde(with = "tags::SaveMemory")]
    pub(crate) save_memory: Option<()>,
    #[serde(with = "tags::IdleCpu")]
    pub(crate) idle_cpu: Option<()>,
    #[serde(with = "tags::ImageMounts")]
    pub(crate) image_mounts: Option<()>,
    #[serde(with = "tags::NoActivity")]
    pub(crate) no_activity: Option<()>,
    #[serde(with = "tags::HostDirs")]
    pub(crate) host_mounts: Option<()>,
    #[serde(with = "tags::KeepFiles")]
    pub(crate) keep_files: Option<()>,
    #[serde(with = "tags::Devices")]
    pub(crate) devices: Option<()>,
    pub(crate) egress: bool,
    pub(crate) idle: Option<IdleAction>,
}

impl SandboxOptions {
    /// No option is set.
    pub(crate) const NONE: Self = Self {
        no_init: false,
        allow_setuid: false,
        no_memory_snapshot: None,
        on_expiry: None,
        egress_options: None,
        always_pull: None,
        builder: None,
        build_disk_bytes: None,
        nesting: None,
        show_limits: None,
        save_memory: None,
        idle_cpu_millis: None,
        image_mounts: None,
        no_activity: None,
        host_mounts: None,
        keep_files: None,
        devices: None,
        egress: None,
        idle: None,
    };

    /// The options of a create from a template: these, and the template's where these are not set.
    pub(crate) fn over(&self, inherited: &Self) -> Self {
        let mut merged = Self {
            no_init: self.no_init || inherited.no_init,
            allow_setuid: self.allow_setuid || inherited.allow_setuid,
            no_memory_snapshot: self.no_memory_snapshot.or(inherited.no_memory_snapshot),
            on_expiry: self.on_expiry.or(inherited.on_expiry),
            egress_options: inherited.egress_options.clone(),
            always_pull: self.always_pull.or(inherited.always_pull),
            builder: self.builder,
            build_disk_bytes: self.build_disk_bytes,
            nesting: self.nesting.or(inherited.nesting),
            show_limits: self.show_limits.or(inherited.show_limits),
            save_memory: self.save_memory.or(inherited.save_memory),
            idle_cpu_millis: self.idle_cpu_millis.or(inherited.idle_cpu_millis),
            image_mounts: self.image_mounts.as_ref().or(inherited.image_mounts.as_ref()).cloned(),
            no_activity: self.no_activity.or(inherited.no_activity),
            host_mounts: self.host_mounts.as_ref().or(inherited.host_mounts.as_ref()).cloned(),
            keep_files: self.keep_files.or(inherited.keep_files),
            devices: self.devices.as_ref().or(inherited.devices.as_ref()).cloned(),
            egress: inherited.egress.clone(),
            idle: self.idle.or(inherited.idle),
        };
        if self.egress.is_some() {
            merged.set_allow(self.egress_rules().allow.as_deref());
        }
        merged.edit_egress(|egress| egress.extend(self.egress_options()));
        merged
    }

    /// Whether [`Self::nesting`] is set.
    pub fn has_nesting(&self) -> bool {
        self.nesting.is_some()
    }

    /// Whether [`Self::show_limits`] is set.
    pub fn shows_limits(&self) -> bool {
        self.show_limits.is_some()
    }

    /// Whether [`Self::save_memory`] is set.
    pub fn saves_memory(&self) -> bool {
        self.save_memory.is_some()
    }

    /// Whether [`Self::keep_files`] is set.
    pub fn keeps_files(&self) -> bool {
        self.keep_files.is_some()
    }

    /// Whether [`Self::always_pull`] is set.
    pub fn always_pulls(&self) -> bool {
        self.always_pull.is_some()
    }

    /// Whether [`Self::no_activity`] is unset.
    pub fn records_activity(&self) -> bool {
        self.no_activity.is_none()
    }

    /// Whether [`Self::no_memory_snapshot`] is unset.
    pub fn allows_memory_snapshot(&self) -> bool {
        self.no_memory_snapshot.is_none()
    }

    /// The images that it mounts.
    pub fn image_mounts(&self) -> &[ImageMount] {
        self.image_mounts.as_deref().unwrap_or_default()
    }

    /// The host directories that it mounts.
    pub fn host_mounts(&self) -> &[HostMount] {
        self.host_mounts.as_deref().unwrap_or_default()
    }

    /// The devices that it requests.
    pub fn devices(&self) -> &[DeviceRequest] {
        self.devices.as_deref().unwrap_or_default()
    }

    /// The number of its devices, of all kinds.
    pub(crate) fn device_count(&self) -> u64 {
        self.devices().iter().map(|request| u64::from(request.count)).sum()
    }

    /// Its egress settings other than the allowed networks.
    pub fn egress_options(&self) -> &EgressOptions {
        static NONE: EgressOptions = EgressOptions::NONE;
        self.egress_options.as_deref().unwrap_or(&NONE)
    }

    /// Its own allow list and deny list. Allowed networks come before allowed names.
    pub fn egress_rules(&self) -> EgressRules {
        let EgressOptions { names, deny, .. } = self.egress_options();
        let allow = self.egress.as_ref().map(|networks| [&networks[..], &names[..]].concat());
        EgressRules::new(allow, deny.clone())
    }

    /// Whether it has any egress setting. Those cannot be enforced on the host's network.
    pub fn controls_egress(&self) -> bool {
        self.egress.is_some() || self.egress_options.is_some()
    }

    /// Replaces the lists that `change` sets. A header implies interception.
    pub fn change_egress(&mut self, change: &EgressChange) {
        if let Some(allow) = &change.allow {
            self.set_allow(allow.as_deref());
        }
        self.edit_egress(|egress| {
            if let Some(deny) = &change.deny {
                egress.deny.clone_from(deny);
            }
            if let Some(headers) = &change.headers {
                egress.headers.clone_from(headers);
                egress.intercept |= !headers.is_empty();
            }
        });
    }

    /// Changes [`Self::egress_options`].
    pub fn edit_egress(&mut self, edit: impl FnOnce(&mut EgressOptions)) {
        let mut egress = self.egress_options.take().map_or_default(|boxed| *boxed);
        edit(&mut egress);
        self.egress_options = (egress != EgressOptions::NONE).then(|| Box::new(egress));
    }

    fn set_allow(&mut self, allow: Option<&[SmolStr]>) {
        let (networks, names) = allow.into_iter().flatten().cloned().partition(|rule| is_network(rule));
        self.egress = allow.map(|_| networks);
        self.edit_egress(|egress| egress.names = names);
    }

    pub(crate) fn egress_bytes(&self) -> usize {
        self.egress.iter().flatten().map(SmolStr::len).sum::<usize>() + self.egress_options().text_bytes()
    }

    /// The form that a spec stores, which has no bytes for the default.
    pub fn stored(self) -> Option<Box<Self>> {
        (self != Self::default()).then(|| Box::new(self))
    }

    pub(crate) fn needs(&self) -> Option<OptionNeeds> {
        let egress = self.controls_egress();
        let idle = self.idle.map(|idle| idle.action);
        let egress_names = self.egress_options.as_ref().map(drop);
        let freeze = self.on_expiry.filter(|policy| policy.action == IdleAction::Suspend).map(drop);
        let Self { always_pull, builder, nesting, show_limits, save_memory, .. } = *self;
        Some(OptionNeeds {
            setuid: self.allow_setuid,
            freeze,
            egress_names,
            always_pull,
            builder,
            build_disk: self.build_disk_bytes.map(drop),
            nesting,
            show_limits,
            save_memory,
            idle_cpu: idle.and(self.idle_cpu_millis).map(drop),
            image_mounts: self.image_mounts.as_ref().map(drop),
            no_activity: self.no_activity,
            host_mounts: self.host_mounts.as_ref().map(drop),
            keep_files: self.keep_files,
            devices: self.devices.as_ref().map(drop),
            egress,
            idle,
        })
        .filter(|needs| *needs != OptionNeeds::default())
    }
}
