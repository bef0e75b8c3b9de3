//! Control groups. The agent locates them, and the shim creates, joins and removes them.

mod delegation;
pub(crate) mod tree;
pub mod weight;

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::ProcessCGroup;
use procfs::process::{MountInfo, Process};
use sandkeeper_agent_base::spec::{Overcommit, SandboxSpec};
use serde::{Deserialize, Serialize};

use self::tree::{OpenGroup, ignore_missing, walk};
use crate::StageError;

/// The length of a CPU quota's period: the kernel's own default.
const CPU_PERIOD_MICROS: u64 = 100_000;
/// The kernel refuses a smaller quota.
const CPU_QUOTA_MIN_MICROS: u64 = 1_000;

/// The swap limit in version 2.
pub const SWAP: &str = "memory.swap.max";
/// The combined memory and swap limit in version 1, if the kernel accounts for swap.
pub const MEMORY_AND_SWAP: &str = "memory.memsw.limit_in_bytes";
/// The group of a sandbox's own processes, once its version 2 group has children.
const LEAF: &str = "main";
/// The child of a sandbox's group that belongs to a nesting container.
pub const NESTED: &str = "nested";
/// The first of these files that exists counts a sandbox's out-of-memory kills. Version 1 counts them only in the
/// victim's own group.
pub const OOM_COUNTERS: [&str; 3] = ["memory.events", "nested/memory.oom_control", "memory.oom_control"];
/// The control file of the version 1 freezer, and the state in which processes run.
pub(super) const FREEZER_STATE: &str = "freezer.state";
pub(super) const THAWED: &str = "THAWED";

/// The CPU time that a sandbox may use in each period.
#[derive(Clone, Copy, Debug)]
pub struct CpuQuota {
    pub quota_micros: u64,
    pub period_micros: u64,
}

impl CpuQuota {
    /// The quota for this many thousandths of a CPU.
    pub fn new(cpu_millis: u64) -> Self {
        let quota = cpu_millis.saturating_mul(CPU_PERIOD_MICROS) / 1_000;
        Self { quota_micros: quota.max(CPU_QUOTA_MIN_MICROS), period_micros: CPU_PERIOD_MICROS }
    }
}

/// One control group of a sandbox: in version 1 there is one for each controller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// Its directory.
    pub path: PathBuf,
    /// The control files and their values, in the order of writing.
    pub settings: Vec<(String, String)>,
}

/// The control groups that the agent can create on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hierarchy {
    /// Version 1: the agent's own group under each controller, by the controller's name.
    V1(Vec<(Controller, PathBuf)>),
    /// Version 2: the agent's own group.
    V2(PathBuf),
    /// There are none, for this reason.
    Unavailable(String),
}

/// A cgroup controller that the agent uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Controller {
    /// CPU time.
    Cpu,
    /// Memory.
    Memory,
    /// The number of processes.
    Pids,
    /// Freezing. Version 2 needs no controller for it.
    Freezer,
    /// Counting CPU time. Version 2 needs no controller for it.
    Cpuacct,
}

const CONTROLLERS: [(Controller, &str); 3] =
    [(Controller::Cpu, "cpu"), (Controller::Memory, "memory"), (Controller::Pids, "pids")];

impl Hierarchy {
    /// Finds the mounted hierarchies, and creates the agent's own groups in them.
    pub fn find(agent_id: &str) -> Self {
        let mounts = match mounts() {
            Ok(mounts) => mounts,
            Err(error) => return Self::Unavailable(format!("cannot read the mount table: {error}")),
        };
        let parent = delegation::parent_group();
        delegation::log_if_missing(&parent);
        let own = Path::new("sandkeeper").join(agent_id);
        let mut v1 = Vec::new();
        let mut reasons = Vec::new();
        for mount in mounts {
            // A hybrid host mounts version 2 as well, but keeps the controllers in version 1.
            if mount.fs_type == "cgroup2" && v1.is_empty() && has_controllers(&mount.mount_point) {
                let unit = mount.mount_point.join(&parent);
                let created = if let Some(user) = delegation::user_manager_group(&mount.mount_point) {
                    create_v2(&user, &own)
                } else if unit == mount.mount_point {
                    create_v2(&unit, &own)
                } else {
                    delegation::vacate(&unit).and_then(|()| create_v2(&unit, &own)).or_else(|error| {
                        tracing::warn!(%error, "cannot use the service's control group; creating groups outside it");
                        create_v2(&mount.mount_point, &own)
                    })
                };
                match created {
                    Ok(path) => return Self::V2(path),
                    Err(error) => reasons.push(format!("{}: {error}", mount.mount_point.display())),
                }
            }
            if mount.fs_type != "cgroup" {
                continue;
            }
            for (controller, name) in CONTROLLERS
                .into_iter()
                .chain([(Controller::Freezer, "freezer"), (Controller::Cpuacct, "cpuacct")])
            {
                // A controller may be mounted more than once. The first usable mount counts.
                let missing = !v1.iter().any(|(known, _)| *known == controller);
                if missing && mount.super_options.contains_key(name) {
                    let path = mount.mount_point.join(&parent).join(&own);
                    match create_v1(&path) {
                        Ok(()) => v1.push((controller, path)),
                        Err(error) => reasons.push(format!("{}: {error}", path.display())),
                    }
                }
            }
        }
        match (v1.is_empty(), reasons.is_empty()) {
            (false, _) => Self::V1(v1),
            (true, false) => Self::Unavailable(reasons.join("; ")),
            (true, true) => Self::Unavailable("no control group hierarchy is mounted".to_owned()),
        }
    }

    /// The agent's own group, relative to the root of each hierarchy. Blocks.
    pub fn own_group(&self) -> Option<PathBuf> {
        let own = self.memory_groups("").pop()?.path;
        Some(own.strip_prefix(mount_of(&own)?).ok()?.to_owned())
    }

    /// The groups of one sandbox.
    pub fn groups(&self, spec: &SandboxSpec, processes: u64) -> Vec<Group> {
        let set = |name: &str, value: String| (name.to_owned(), value);
        let CpuQuota { quota_micros, period_micros } = CpuQuota::new(spec.cpu_millis);
        match self {
            Self::Unavailable(_) => Vec::new(),
            Self::V2(parent) => {
                let mut settings = vec![set("pids.max", processes.to_string())];
                settings.push(set(weight::WEIGHT, weight::weight(spec).to_string()));
                if spec.cpu_millis > 0 {
                    settings.push(set("cpu.max", format!("{quota_micros} {period_micros}")));
                }
                if spec.memory_bytes > 0 {
                    settings.push(set("memory.max", spec.memory_bytes.to_string()));
                    settings.push(set("memory.low", spec.needs().memory_bytes.to_string()));
                    if parent.join(SWAP).exists() {
                        settings.push(set(SWAP, "0".to_owned()));
                    }
                }
                vec![Group { path: parent.join(&spec.sandbox_id), settings }]
            }
            Self::V1(parents) => parents
                .iter()
                .filter_map(|(controller, parent)| {
                    let settings = match controller {
                        Controller::Pids => vec![set("pids.max", processes.to_string())],
                        Controller::Cpu if spec.cpu_millis > 0 => vec![
                            set("cpu.cfs_period_us", period_micros.to_string()),
                            set("cpu.cfs_quota_us", quota_micros.to_string()),
                            set(weight::SHARES, weight::shares(spec).to_string()),
                        ],
                        // Outside a group, each of its threads would have the weight of a whole CPU.
                        Controller::Cpu => vec![set(weight::SHARES, weight::shares(spec).to_string())],
                        Controller::Memory if spec.memory_bytes > 0 => {
                            let bytes = spec.memory_bytes.to_string();
                            let mut settings = vec![set("memory.limit_in_bytes", bytes.clone())];
                            // This comes second, because it cannot be below the memory limit.
                            if parent.join(MEMORY_AND_SWAP).exists() {
                                settings.push(set(MEMORY_AND_SWAP, bytes));
                            }
                            settings
                        }
                        // The group measures the memory of a job, and of any sandbox under pressure.
                        Controller::Memory => Vec::new(),
                        Controller::Freezer => vec![set(FREEZER_STATE, THAWED.to_owned())],
                        // The agent measures how busy its overcommitted sandboxes keep it.
                        Controller::Cpuacct if spec.overcommit() != Overcommit::None => Vec::new(),
                        Controller::Cpuacct => return None,
                    };
                    Some(Group { path: parent.join(&spec.sandbox_id), settings })
                })
                .collect(),
        }
    }

    /// Like [`Self::groups`], but also under the controllers that only count. The memory group comes first.
    pub fn container_groups(&self, spec: &SandboxSpec, processes: u64) -> Vec<Group> {
        let mut groups = self.groups(spec, processes);
        if let Self::V1(parents) = self {
            for (controller, parent) in parents {
                let path = parent.join(&spec.sandbox_id);
                let index = groups.iter().position(|group| group.path == path).unwrap_or(groups.len());
                if index == groups.len() {
                    groups.push(Group::without_limits(path));
                }
                if *controller == Controller::Memory {
                    groups.swap(0, index);
                }
            }
        }
        groups
    }

    /// The groups that count a sandbox's out-of-memory kills, when another program creates them.
    pub fn memory_groups(&self, sandbox_id: &str) -> Vec<Group> {
        let parent = self.parent(Controller::Memory);
        parent.map(|parent| Group::without_limits(parent.join(sandbox_id))).into_iter().collect()
    }

    /// The agent's own group under a controller. Those of its sandboxes are its children.
    pub fn parent(&self, controller: Controller) -> Option<&Path> {
        match self {
            Self::Unavailable(_) => None,
            Self::V2(parent) => Some(parent),
            Self::V1(parents) => {
                parents.iter().find(|(known, _)| *known == controller).map(|(_, parent)| parent.as_path())
            }
        }
    }

    /// The memory groups of a sandbox and of this process in it, whichever program created them.
    pub fn memory_groups_of(&self, sandbox_id: &str, pid: i32) -> Vec<Group> {
        let own = self.memory_groups(sandbox_id);
        if own.iter().all(|group| group.path.exists()) {
            return own;
        }
        let Ok(joined) = Process::new(pid).and_then(|process| process.cgroups()) else { return Vec::new() };
        // An empty id gives the agent's own groups, which lead to the root of the hierarchy.
        let mounts = self.memory_groups("");
        let mount = mounts.iter().find_map(|own| mount_of(&own.path));
        let counts_memory = |group: &&ProcessCGroup| match self {
            Self::V2(_) => group.hierarchy == 0,
            _ => group.controllers.iter().any(|controller| controller == "memory"),
        };
        let path = joined.0.iter().find(counts_memory).map(|group| group.pathname.trim_start_matches('/'));
        let group = mount.zip(path).map(|(mount, path)| Group::without_limits(mount.join(path)));
        group.into_iter().collect()
    }

    /// The innermost memory group that contains all sandboxes. Without groups of their own, they are in the agent's.
    pub fn enclosing_memory_group(&self) -> Option<PathBuf> {
        if let Some(own) = self.memory_groups("").pop() {
            return Some(own.path);
        }
        let groups = Process::myself().ok()?.cgroups().ok()?.0;
        let v1 = groups.iter().find(|group| group.controllers.iter().any(|name| name == "memory"));
        let group = v1.or_else(|| groups.iter().find(|group| group.hierarchy == 0))?;
        let mount = mounts().ok()?.iter().find(|mount| {
            if v1.is_some() { mount.super_options.contains_key("memory") } else { mount.fs_type == "cgroup2" }
        })?;
        Some(mount.mount_point.join(Path::new(&group.pathname).strip_prefix(&mount.root).ok()?))
    }

    /// Removes the agent's own groups if they are empty.
    pub fn leave(&self) {
        // runc creates them in the other hierarchies too.
        for group in self.own_group().iter().flat_map(|own| in_every_hierarchy(own)) {
            let _ = fs::remove_dir(group.path);
        }
        let own: Vec<&Path> = match self {
            Self::V1(parents) => parents.iter().map(|(_, path)| path.as_path()).collect(),
            Self::V2(path) => vec![path],
            Self::Unavailable(_) => Vec::new(),
        };
        for path in own {
            // A group stays busy briefly after its last member exits. Running sandboxes keep it busy for good.
            for _ in 0..100 {
                if fs::remove_dir(path).is_ok() {
                    break;
                }
                if !matches!(OpenGroup::open(path), Ok(Some(group)) if group.children.is_empty()) {
                    break;
                }
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
        }
    }

    /// Whether it can deny swap to a group with a memory limit. Few version 1 hosts account for swap.
    pub fn limits_swap(&self) -> bool {
        match self {
            Self::V2(parent) => parent.join(SWAP).exists(),
            Self::V1(parents) => parents.iter().any(|(_, path)| path.join(MEMORY_AND_SWAP).exists()),
            Self::Unavailable(_) => false,
        }
    }

    /// Whether it can freeze a group. Version 2 can since Linux 5.2.
    pub fn has_freezer(&self) -> bool {
        match self {
            Self::V2(parent) => parent.join("cgroup.freeze").exists(),
            Self::V1(parents) => parents.iter().any(|(controller, _)| *controller == Controller::Freezer),
            Self::Unavailable(_) => false,
        }
    }

    /// Whether it can limit memory.
    pub fn limits_memory(&self) -> bool {
        self.parent(Controller::Memory).is_some()
    }
}

/// The mounted hierarchies. They are read once, because the mount table grows with the number of sandboxes.
pub fn mounts() -> io::Result<&'static [MountInfo]> {
    static MOUNTS: OnceLock<Vec<MountInfo>> = OnceLock::new();
    if let Some(mounts) = MOUNTS.get() {
        return Ok(mounts);
    }
    let all = Process::myself().and_then(|process| process.mountinfo()).map_err(io::Error::other)?;
    Ok(MOUNTS.get_or_init(|| all.into_iter().filter(|mount| mount.fs_type.starts_with("cgroup")).collect()))
}

/// The group with this relative path in each hierarchy, whether or not it exists.
pub fn in_every_hierarchy(path: &Path) -> Vec<Group> {
    let group = |mount: &MountInfo| Group::without_limits(mount.mount_point.join(path));
    mounts().unwrap_or_default().iter().map(group).collect()
}

/// Calls `join` for each group. An error names its group.
pub(crate) fn join_groups(
    groups: &[Group],
    join: impl Fn(&Group) -> io::Result<()>,
) -> Result<(), StageError> {
    groups.iter().try_for_each(|group| {
        join(group)
            .map_err(StageError::context(format!("cannot join control group {}", group.path.display())))
    })
}

/// The root of the hierarchy that contains `group`.
fn mount_of(group: &Path) -> Option<&Path> {
    group.ancestors().take_while(|path| path.join("cgroup.procs").exists()).last()
}

fn has_controllers(mount: &Path) -> bool {
    fs::read_to_string(mount.join("cgroup.controllers")).is_ok_and(|text| {
        let offered: Vec<_> = text.split_whitespace().collect();
        CONTROLLERS.iter().all(|(_, name)| offered.contains(name))
    })
}

/// Creates a group, and checks that this user may use it. One that exists already may be left from an agent that ran as root.
fn create_v1(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)?;
    fs::File::options().write(true).open(path.join("cgroup.procs")).map(drop)
}

/// Version 2 delegates a controller only if every ancestor enables it.
fn create_v2(parent: &Path, own: &Path) -> io::Result<PathBuf> {
    let mut path = parent.to_owned();
    enable_controllers(&path)?;
    for part in own {
        path.push(part);
        fs::create_dir_all(&path)?;
        enable_controllers(&path)?;
    }
    Ok(path)
}

fn enable_controllers(path: &Path) -> io::Result<()> {
    fs::write(path.join("cgroup.subtree_control"), "+cpu +memory +pids")
}

impl Group {
    /// The group in this directory, for which nothing is set.
    pub(crate) fn without_limits(path: PathBuf) -> Self {
        Self { path, settings: Vec::new() }
    }

    /// Creates the group and sets its limits.
    pub fn make(&self) -> io::Result<()> {
        match fs::create_dir(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        self.settings.iter().try_for_each(|(name, value)| fs::write(self.path.join(name), value))
    }

    /// Puts the calling process, which must have one thread, into it.
    pub fn join(&self) -> io::Result<()> {
        self.open_members()?.write_all(b"0")
    }

    /// The file to which a process with one thread writes 0 to join it.
    pub fn open_members(&self) -> io::Result<fs::File> {
        let open = |name: &str| fs::File::options().write(true).open(self.path.join(name));
        // Version 1 can move a single thread without waiting for the host-wide lock that moving a process takes.
        open("tasks").or_else(|_| open(&format!("{LEAF}/cgroup.procs"))).or_else(|_| open("cgroup.procs"))
    }

    /// Lets nested groups limit memory and processes. In version 2, it can then have no processes of its own.
    pub fn allow_children(&self) -> io::Result<()> {
        self.move_to_leaf(LEAF)
    }

    /// Does [`Self::allow_children`] by moving its processes to the child `leaf`.
    pub(super) fn move_to_leaf(&self, leaf: &str) -> io::Result<()> {
        const ATTEMPTS: u32 = 1_000;
        let control = self.path.join("cgroup.subtree_control");
        let leaf = self.path.join(leaf);
        if !control.exists() {
            return Ok(());
        }
        Self::without_limits(leaf.clone()).make()?;
        for _ in 0..ATTEMPTS {
            for pid in processes(&self.path)? {
                // It may have exited.
                let _ = fs::write(leaf.join("cgroup.procs"), pid.to_string());
            }
            match fs::write(&control, "+memory +pids") {
                // A process has forked meanwhile, or is still exiting.
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                    std::thread::sleep(std::time::Duration::from_millis(10))
                }
                result => return result,
            }
        }
        Err(io::ErrorKind::ResourceBusy.into())
    }

    /// Whether the kernel killed something in it for lack of memory.
    pub fn ran_out_of_memory(&self) -> bool {
        self.oom_kills() > 0
    }

    /// How many of its processes the kernel has killed for lack of memory.
    pub fn oom_kills(&self) -> u64 {
        let count = |name: &&str| {
            let text = fs::read_to_string(self.path.join(name)).ok()?;
            text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.trim().parse::<u64>().ok())
        };
        OOM_COUNTERS.iter().find_map(count).unwrap_or(0)
    }

    /// Whether its own memory limit, or one below it, may have caused a kill. Version 1 shows only that it was reached.
    pub fn has_exhausted_memory_limit(&self) -> bool {
        /// The charge that fails may be that of a huge page.
        const HUGE_PAGE: u64 = 2 << 20;
        let read = |name: &str| fs::read_to_string(self.path.join(name)).ok();
        if let Some(events) = read("memory.events") {
            return events.lines().all(|line| line != "oom 0");
        }
        let number = |name: &str| read(name)?.trim().parse::<u64>().ok();
        let amounts = number("memory.max_usage_in_bytes").zip(number("memory.limit_in_bytes"));
        amounts.is_some_and(|(peak, limit)| peak + HUGE_PAGE >= limit)
    }

    /// The processes in it and in its nested groups.
    pub fn members(&self) -> io::Result<Vec<Pid>> {
        let mut members = Vec::new();
        walk(&self.path, |path| processes(path).map(|found| members.extend(found)))?;
        Ok(members)
    }

    /// Sends SIGKILL to its [`Self::members`], and returns their number.
    pub fn kill(&self) -> io::Result<usize> {
        let members = self.members()?;
        for pid in &members {
            // It may have exited meanwhile.
            let _ = kill(*pid, Signal::SIGKILL);
        }
        Ok(members.len())
    }

    /// Removes it and its nested groups. A missing group is not an error. Fails while any has a process.
    pub fn remove(&self) -> io::Result<()> {
        walk(&self.path, |path| fs::remove_dir(path))
    }
}

fn processes(path: &Path) -> io::Result<Vec<Pid>> {
    match fs::read_to_string(path.join("cgroup.procs")) {
        // A process of another PID namespace is listed as 0.
        Ok(text) => Ok(text
            .lines()
            .filter_map(|line| line.parse().ok())
            .filter(|pid| *pid > 0)
            .map(Pid::from_raw)
            .collect()),
        // An ancestor lists the processes of a threaded group.
        Err(error) if error.raw_os_error() == Some(Errno::EOPNOTSUPP as i32) => Ok(Vec::new()),
        Err(error) => ignore_missing(Err(error)).map(|()| Vec::new()),
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_agent_base::spec::Reservation;

    use super::*;

    fn spec(cpu_millis: u64, memory_bytes: u64) -> SandboxSpec {
        SandboxSpec { sandbox_id: "a".to_owned(), cpu_millis, memory_bytes, ..SandboxSpec::default() }
    }

    #[test]
    fn version_2_has_one_group_and_only_the_limits_that_were_asked_for() {
        let groups = Hierarchy::V2(PathBuf::from("/c")).groups(&spec(1_500, 0), 7);
        assert_eq!(groups.len(), 1);
        let settings: Vec<_> = groups[0].settings.iter().map(|(k, v)| format!("{k}={v}")).collect();
        assert_eq!(settings, ["pids.max=7", "cpu.weight=300", "cpu.max=150000 100000"]);
        assert_eq!(groups[0].path, Path::new("/c/a"));
    }

    #[test]
    fn version_2_protects_the_reservation_and_enforces_the_limits() {
        let reservation = Some(Reservation { cpu_millis: 50, memory_bytes: 100 });
        let overcommitted = SandboxSpec { reservation, ..spec(1_000, 400) };
        let groups = Hierarchy::V2(PathBuf::from("/c")).groups(&overcommitted, 7);
        let settings: Vec<_> = groups[0].settings.iter().map(|(k, v)| format!("{k}={v}")).collect();
        assert_eq!(
            settings[1..],
            ["cpu.weight=5", "cpu.max=100000 100000", "memory.max=400", "memory.low=100"]
        );
    }

    #[test]
    fn an_exhausted_memory_limit_is_read_from_either_version() {
        let dir = tempfile::tempdir().unwrap();
        let group = Group::without_limits(dir.path().to_owned());
        for (name, text, expected) in [
            ("memory.limit_in_bytes", "100000000\n", false),
            ("memory.max_usage_in_bytes", "50000000\n", false),
            ("memory.max_usage_in_bytes", "99000000\n", true),
            ("memory.events", "max 7\noom 0\noom_kill 1\n", false),
            ("memory.events", "max 7\noom 1\noom_kill 1\n", true),
        ] {
            fs::write(dir.path().join(name), text).unwrap();
            assert_eq!(group.has_exhausted_memory_limit(), expected, "{name}: {text}");
        }
    }

    #[test]
    fn version_1_has_a_group_for_each_controller_that_limits_or_measures() {
        let parents = CONTROLLERS.map(|(controller, name)| (controller, Path::new("/c").join(name)));
        let hierarchy = Hierarchy::V1(parents.to_vec());
        let paths = |spec| hierarchy.groups(&spec, 7).into_iter().map(|group| group.path).collect::<Vec<_>>();
        assert_eq!(paths(spec(0, 0)), paths(spec(1, 1)));
        assert_eq!(
            paths(spec(1, 1)),
            [Path::new("/c/cpu/a"), Path::new("/c/memory/a"), Path::new("/c/pids/a")]
        );
        let settings = &hierarchy.groups(&spec(1, 0), 7)[0].settings;
        assert_eq!(
            settings[1],
            ("cpu.cfs_quota_us".to_owned(), "1000".to_owned()),
            "the kernel's least quota"
        );
    }

    #[test]
    #[ignore = "needs root and control groups"]
    fn the_groups_that_root_has_left_are_unavailable_to_an_ordinary_user() {
        let name = format!("left-{}", std::process::id());
        let of_root = Hierarchy::find(&name);
        let search = std::thread::spawn(move || {
            let nobody = rustix::process::Uid::from_raw(65_534);
            rustix::thread::set_thread_res_uid(nobody, nobody, nobody).unwrap();
            Hierarchy::find(&name)
        });
        let of_user = search.join().unwrap();
        of_root.leave();
        assert!(of_root.limits_memory(), "{of_root:?}");
        assert!(matches!(of_user, Hierarchy::Unavailable(_)), "{of_user:?}");
    }

    #[test]
    fn a_kill_for_lack_of_memory_is_read_from_either_version() {
        let dir = tempfile::tempdir().unwrap();
        let group = Group { path: dir.path().to_owned(), settings: Vec::new() };
        assert!(!group.ran_out_of_memory());
        fs::write(dir.path().join("memory.oom_control"), "oom_kill_disable 0\nunder_oom 0\noom_kill 0\n")
            .unwrap();
        assert!(!group.ran_out_of_memory());
        fs::write(dir.path().join("memory.events"), "oom 1\noom_kill 2\n").unwrap();
        assert!(group.ran_out_of_memory());
    }
}
