//! Adds the supervisor to a container's OCI spec.

use std::path::Path;

use sandkeeper_agent_base::spec::HOME;
use sandkeeper_agent_shim::supervisor::{self, INIT, RELAY};
use sandkeeper_supervisor::{Config, PAUSE, User};
use serde_json::{Value, json};

use super::program::{MOUNT, command};
use crate::runtime::container::docker;
use crate::runtime::container::docker::AsDocker;
use crate::runtime::container::spec::capabilities;
use crate::runtime::container::user::User as ImageUser;
use crate::runtime::{images, oom_score};

/// Set in a container whose memory can be saved.
pub(in crate::runtime) const SAVE_MEMORY_VARIABLE: &str = "SANDKEEPER_SAVE_MEMORY";
/// The environment of new commands after a restore.
pub(in crate::runtime) const ENVS_FILE: &str = "/dev/.sandkeeper.env";
/// The container's own counters of out-of-memory kills, in either version of control groups.
const OOM_COUNTERS: [&str; 2] = ["/sys/fs/cgroup/memory.events", "/sys/fs/cgroup/memory/memory.oom_control"];

/// Mounts the copy `name`, which is at `path`. Unless `no_init` is set or the workload is an init program, also makes
/// the supervisor process 1, and returns true. [`PAUSE`] always needs that. `own_network`: it is not on the host's network.
pub(in crate::runtime) fn add(
    spec: &mut Value,
    name: &str,
    path: &Path,
    no_init: bool,
    own_network: bool,
    as_docker: &AsDocker,
) -> bool {
    let options = ["bind", "rprivate", "ro", "nosuid", "nodev"];
    let mount =
        json!({ "type": "bind", "source": path.to_string_lossy(), "destination": MOUNT, "options": options });
    if let Some(mounts) = spec["mounts"].as_array_mut() {
        mounts.push(mount);
    }
    let has_home = spec["mounts"].as_array().into_iter().flatten().any(|mount| mount["destination"] == HOME);
    let process = &mut spec["process"];
    if process["args"] != json!([PAUSE]) && (no_init || has_own_init(process)) {
        return false;
    }
    supervise(process, Options { own_network, has_home, as_docker: as_docker.is_on() });
    process["args"] = json!(command(name, INIT));
    true
}

/// The relay of a container that has the copy `name`, and whose first process is `process`.
pub(in crate::runtime) fn relay(mut process: Value, name: &str, own_network: bool) -> Value {
    if !Path::new(program(&process)).starts_with(MOUNT) {
        let as_docker = docker::was_applied(&strings(&process["env"]));
        supervise(&mut process, Options { own_network, has_home: false, as_docker });
    }
    process["args"] = json!(command(name, RELAY));
    // The workload may have removed its directory.
    process["cwd"] = json!("/");
    process
}

/// Makes the supervisor or relay that `process` describes give these groups to every task, whichever user it names.
pub(in crate::runtime) fn set_device_groups(process: &mut Value, groups: &[u32]) {
    let entries = strings(&process["env"]);
    let variables = entries.iter().filter_map(|entry| entry.split_once('='));
    if let Ok(mut config) = supervisor::decode(variables.map(|(name, value)| (name.into(), value.into()))) {
        config.device_groups = groups.to_vec();
        process["env"] = environment(config);
    }
}

/// The variables that pass a supervisor its configuration.
fn environment(config: Config) -> Value {
    supervisor::encode(config).iter().map(|(name, value)| format!("{name}={value}")).collect()
}

fn has_own_init(process: &Value) -> bool {
    images::has_own_init(&strings(&process["args"]), &strings(&process["env"]))
}

fn strings(list: &Value) -> Vec<String> {
    serde_json::from_value(list.clone()).unwrap_or_default()
}

fn program(process: &Value) -> &str {
    process["args"][0].as_str().unwrap_or_default()
}

/// What a supervisor needs to know beyond the description of its workload.
#[derive(Clone, Copy)]
struct Options {
    own_network: bool,
    /// A volume is mounted at [`HOME`].
    has_home: bool,
    as_docker: bool,
}

/// Turns the description of a workload into that of its supervisor, except for the arguments.
fn supervise(process: &mut Value, Options { own_network, has_home, as_docker }: Options) {
    let variable =
        |entry: &String| entry.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
    let id = |value: &Value| value.as_u64().unwrap_or(0) as u32;
    let mut config = Config::default();
    config.own_network = own_network;
    config.workload = Some(strings(&process["args"]));
    config.envs = strings(&process["env"]).iter().filter_map(variable).collect();
    config.working_dir = process["cwd"].as_str().unwrap_or("/").into();
    config.home = config.envs.get("HOME").filter(|home| has_home && *home == HOME).map(Into::into);
    let user = &process["user"];
    config.user = Some(User {
        uid: id(&user["uid"]),
        gid: id(&user["gid"]),
        groups: user["additionalGids"].as_array().into_iter().flatten().map(id).collect(),
        home: config.envs.get("HOME").cloned().unwrap_or_default(),
    });
    let score = process["oomScoreAdj"].as_i64().unwrap_or(0) as i32;
    config.workload_oom_score_adj = Some(score);
    config.as_docker = as_docker;
    // Docker gives all processes of a container one score.
    config.task_oom_score_adj = Some(if config.as_docker { score } else { oom_score::of_tasks(score) });
    process["oomScoreAdj"] = json!(*oom_score::SUPERVISOR);
    // The supervisor's allocator reserves more than a small limit, so the limit applies only to what it starts.
    if let Some(limits) = process["rlimits"].as_array_mut() {
        config.data_limit = limits
            .extract_if(.., |limit| limit["type"] == "RLIMIT_DATA")
            .last()
            .and_then(|limit| limit["hard"].as_u64());
    }
    config.saveable = config.envs.contains_key(SAVE_MEMORY_VARIABLE);
    config.envs_file = config.saveable.then(|| ENVS_FILE.into());
    config.oom_counters = OOM_COUNTERS.map(Into::into).to_vec();

    process["env"] = environment(config);
    // The supervisor is the container's root, so that tasks can run as any user. Other users lose all capabilities.
    process["user"] = json!({ "uid": 0, "gid": 0 });
    let mut root = json!(capabilities(&ImageUser::root()).ok());
    for set in ["effective", "permitted"] {
        process["capabilities"][set] = root[set].take();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(program: &str) -> Value {
        json!({ "mounts": [], "process": {
            "args": [program, "--port=80"], "cwd": "/srv", "env": ["TOKEN=secret", "LD_PRELOAD=/lib/x.so"],
            "user": { "uid": 7, "gid": 8, "additionalGids": [9] },
            "capabilities": { "effective": [] },
        }})
    }

    #[test]
    fn an_init_program_is_recognized_behind_a_wrapper() {
        for (args, env, expected) in [
            (json!(["sh", "-c", "setup;exec /init"]), "A=b", true),
            (json!(["/entrypoint.sh", "/lib/systemd/systemd", "--system"]), "A=b", true),
            (json!(["/entrypoint.sh"]), "S6_KEEP_ENV=1", true),
            (json!(["sh", "-c", "git init /data/init && apt-get install systemd"]), "A=S6_", false),
        ] {
            assert_eq!(has_own_init(&json!({ "args": args, "env": [env] })), expected, "{args}");
        }
    }

    #[test]
    fn the_groups_of_devices_are_the_only_change_to_a_supervisor() {
        let decoded = |process: &Value| {
            let entries = strings(&process["env"]);
            let variables = entries.iter().map(|entry| entry.split_once('=').unwrap());
            supervisor::decode(variables.map(|(name, value)| (name.into(), value.into()))).unwrap()
        };
        let mut process = relay(spec("httpd")["process"].take(), "1", true);
        let mut expected = decoded(&process);
        expected.device_groups = vec![44];
        set_device_groups(&mut process, &[44]);
        assert!(decoded(&process) == expected);
    }

    #[test]
    fn the_supervisor_is_process_1_unless_the_workload_has_to_be() {
        let mut supervised = spec("httpd");
        let as_docker = &AsDocker::new(&sandkeeper_agent_base::spec::SandboxSpec::default());
        assert!(add(&mut supervised, "1", Path::new("/data/1"), false, true, as_docker));
        let process = &supervised["process"];
        assert_eq!((program(process), &process["user"]["uid"]), ("/.sandkeeper/ld.so", &json!(0)));
        assert!(process["capabilities"]["effective"].as_array().unwrap().contains(&json!("CAP_SETUID")));
        let arguments = process["args"].to_string();
        let variables = process["env"].to_string();
        assert!(!arguments.contains("secret") && !arguments.contains("httpd"), "{arguments}");
        assert!(variables.contains("\"TOKEN=secret") && !variables.contains("\"LD_PRELOAD"), "{variables}");
        assert!(supervised["mounts"][0]["options"].as_array().unwrap().contains(&json!("ro")));
        assert_eq!(
            relay(process.clone(), "1", true)["env"],
            relay(spec("httpd")["process"].take(), "1", true)["env"]
        );
        assert_eq!(program(&relay(process.clone(), "1-static", true)), "/.sandkeeper/sandkeeper");

        for (program, no_init) in
            [("httpd", true), ("/init", false), ("/sbin/init", false), ("/lib/systemd/systemd", false)]
        {
            let mut own = spec(program);
            assert!(!add(&mut own, "1", Path::new("/data/1"), no_init, true, as_docker), "{program}");
            assert_eq!(own["process"], spec(program)["process"]);
            assert_eq!(own["mounts"], supervised["mounts"]);
        }
    }
}
