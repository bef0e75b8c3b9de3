use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};

use super::*;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    globals: Globals,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Agent(AgentArgs),
}

fn resolved(line: &[&str]) -> Result<AgentConfig, CliError> {
    let Line { globals, command: Command::Agent(args) } =
        Line::try_parse_from([&["sandkeeper", "agent"], line].concat()).unwrap();
    resolve(args, &globals).map(|(config, _)| config)
}

#[test]
fn defaults_come_from_the_machine_resources() {
    let config = resolved(&["--data-dir", "d"]).unwrap();
    assert_eq!(config.servers, ["127.0.0.1:7600"]);
    assert_eq!(config.capacity.cpu_millis, machine::cpu_millis());
    assert!(config.capacity.memory_bytes > 0 && config.capacity.slots >= 4);
    assert_eq!((config.pool.as_str(), config.runtime.name()), ("default", "process"));
}

#[test]
fn flags_override_the_file_and_the_file_overrides_defaults() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.toml");
    std::fs::write(
        &path,
        "servers = ['a:1', 'b:2']\ndata_dir = '/d'\nslots = 3\ncpu = '1.5'\nmemory = '1GiB'\n\
        runtime = 'process'\nprocesses = 64\npool = 'gpu'\nport_range = '30000-30999'\nnetwork_subnet = '10.9.0.0/24'\nnetwork_nat = true\nterminate_grace = '1s'\n[labels]\nzone = 'a'\n",
    )
    .unwrap();
    let path = path.to_str().unwrap();
    let config = resolved(&["--config", path, "--slots", "5"]).unwrap();
    assert_eq!(config.servers, ["a:1", "b:2"]);
    assert_eq!(config.capacity, Capacity { slots: 5, cpu_millis: 1500, memory_bytes: 1 << 30 });
    assert_eq!(config.pool, "gpu");
    let limit = |config: &AgentConfig| match &config.runtime {
        RuntimeConfig::Process(process) => process.processes,
        other => panic!("{other:?}"),
    };
    assert_eq!(limit(&config), 64);
    assert_eq!(limit(&resolved(&["--config", path, "--processes", "1"]).unwrap()), 1);
    assert_eq!((config.labels["zone"].as_str(), config.port_range), ("a", 30_000..=30_999));
    assert_eq!((config.terminate_grace, config.data_dir), (Duration::from_secs(1), PathBuf::from("/d")));
    let network = &config.network;
    assert_eq!((network.subnet.to_string().as_str(), network.nat), ("10.9.0.0/24", true));
    let config = resolved(&["--config", path, "--servers", "c:3", "--network-nat=false"]).unwrap();
    assert_eq!(config.servers, ["c:3"]);
    assert!(!config.network.nat, "what the file switches on can be switched off");
    assert!(resolved(&["--data-dir", "d", "--network-nat"]).unwrap().network.nat);
    let config = resolved(&["--data-dir", "d", "--runtime", "containerd", "--userns"]).unwrap();
    assert!(matches!(config.runtime, RuntimeConfig::Containerd(containerd) if containerd.userns));
    let refused = resolved(&["--data-dir", "d", "--userns"]).unwrap_err();
    assert!(matches!(refused, CliError::Usage(message) if message.contains("--runtime oci")));
}

#[test]
fn an_upstream_proxy_needs_nat_and_keeps_its_password_hidden() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.toml");
    std::fs::write(&path, "data_dir = '/d'\nnetwork_proxy = 'http://me:hunter2@a.test:3128'\n").unwrap();
    let with = |flags: &[&str]| resolved(&[&["--config", path.to_str().unwrap()], flags].concat());
    let config = with(&["--network-nat"]).unwrap();
    assert!(!format!("{config:?}").contains("hunter2"));
    assert_eq!(config.network.proxy.unwrap().to_string(), "http://a.test:3128");
    let config = with(&["--network-nat", "--network-proxy", "http://b.test:8080"]).unwrap();
    assert_eq!(config.network.proxy.unwrap().to_string(), "http://b.test:8080");
    let refused = with(&[]).unwrap_err().message().unwrap();
    assert!(refused.contains("key `network_proxy`") && refused.contains("--network-nat"), "{refused}");
}

#[test]
fn virtual_machine_settings_need_their_runtime() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.toml");
    std::fs::write(
        &path,
        "data_dir = '/d'\nruntime = 'qemu'\nqemu = '/q'\nvm_kernel = '/k'\nvm_accel = 'kvm'\n",
    )
    .unwrap();
    let with = |flags: &[&str]| resolved(&[&["--config", path.to_str().unwrap()], flags].concat());
    let RuntimeConfig::Qemu(config) = with(&["--vm-kernel", "/other"]).unwrap().runtime else {
        panic!("not qemu")
    };
    assert_eq!(config.accelerator.to_string(), "kvm");
    assert_eq!((config.qemu, config.kernel), (Some("/q".into()), Some("/other".into())));
    for (flag, expected) in [
        ("--runtime=containerd", "set --runtime qemu"),
        ("--userns", "set --runtime oci"),
        ("--runtime-class=crun=crun", "only the class qemu"),
    ] {
        let refused = with(&[flag]).unwrap_err();
        assert!(matches!(&refused, CliError::Usage(message) if message.contains(expected)), "{refused:?}");
    }
}

#[test]
fn device_flags_override_the_file_whose_directories_are_relative_to_it() {
    let config = resolved(&["--data-dir", "d"]).unwrap();
    assert!(config.device_kinds.is_empty());
    assert_eq!(config.cdi_dirs, ["/etc/cdi", "/var/run/cdi"].map(PathBuf::from));

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.toml");
    std::fs::write(&path, "runtime = 'oci'\ndevice_kinds = ['a.test/gpu']\ncdi_dirs = ['/a', 'cdi']\n")
        .unwrap();
    let with = |flags: &[&str]| {
        resolved(&[&["--data-dir", "d", "--config", path.to_str().unwrap()], flags].concat()).unwrap()
    };
    let config = with(&[]);
    assert_eq!(config.device_kinds, ["a.test/gpu"]);
    assert_eq!(config.cdi_dirs, [PathBuf::from("/a"), dir.path().join("cdi")]);
    let copied = ExtraSettings::read(&path).unwrap().table;
    assert_eq!(copied["cdi_dirs"][1].as_str(), dir.path().join("cdi").to_str());

    let config = with(&["--device-kind", "b.test/nic,c.test/fpga", "--cdi-dir", "b"]);
    assert_eq!(config.device_kinds, ["b.test/nic", "c.test/fpga"]);
    assert_eq!(config.cdi_dirs, [std::path::absolute("b").unwrap()]);
    assert!(with(&["--device-kind", ""]).device_kinds.is_empty());
}

#[test]
fn the_disk_reserve_is_a_size_or_a_percentage() {
    use sandkeeper_agent::config::Reserve;

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.toml");
    let reserve = |value: &str| {
        std::fs::write(&path, format!("data_dir = '/d'\ndisk_reserve = '{value}'\n")).unwrap();
        resolved(&["--config", path.to_str().unwrap()]).ok().map(|config| config.volumes.disk_reserve)
    };
    assert_eq!(reserve("20%"), Some(Reserve::Percent(20)));
    assert_eq!(reserve("2GiB"), Some(Reserve::Bytes(2 << 30)));
    assert_eq!(["100%", "-1%", "20"].map(reserve), [None; 3]);
}

#[test]
fn volume_flags_override_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.toml");
    std::fs::write(&path, "data_dir = '/d'\ndisk = '2GiB'\nvolume_store = 's3://a'\n").unwrap();
    let settings = |flags: &[&str]| {
        let volumes = resolved(&[&["--config", path.to_str().unwrap()], flags].concat()).unwrap().volumes;
        (volumes.disk_bytes.unwrap(), volumes.store_url.unwrap())
    };
    assert_eq!(settings(&[]), (2 << 30, "s3://a".to_owned()));
    assert_eq!(settings(&["--disk", "1GiB", "--volume-store", "s3://b"]), (1 << 30, "s3://b".to_owned()));
}

#[test]
fn the_tls_directory_is_used_with_a_token_or_a_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let (data, default) = (dir.path().to_str().unwrap(), dir.path().join("tls"));
    let config = |flags: &[&str]| resolved(&[&["--data-dir", data], flags].concat()).unwrap();
    std::fs::create_dir(&default).unwrap();
    assert_eq!(config(&[]).tls.dir, None);
    let joining = config(&["--join-token", "skj_hunter2"]);
    assert!(!format!("{joining:?}").contains("hunter2"));
    assert_eq!(joining.tls.dir.as_ref(), Some(&default));
    std::fs::write(default.join("tls.crt"), "").unwrap();
    assert_eq!(config(&[]).tls.dir, Some(default));
    assert_eq!(config(&["--tls-dir", "/t"]).tls.dir, Some(PathBuf::from("/t")));
}

#[test]
fn numbers_need_no_quotes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.toml");
    let capacity = |text: &str| {
        std::fs::write(&path, format!("data_dir = '/d'\nslots = 1\n{text}")).unwrap();
        resolved(&["--config", path.to_str().unwrap()]).map(|config| config.capacity)
    };
    let wanted = |cpu_millis| Capacity { slots: 1, cpu_millis, memory_bytes: 1 << 20 };
    assert_eq!(capacity("cpu = 2\nmemory = 1048576").unwrap(), wanted(2000));
    assert_eq!(capacity("cpu = 0.5\nmemory = '1MiB'").unwrap(), wanted(500));
    let Err(CliError::Failed(error)) = capacity("cpu = true") else { panic!("it is no amount") };
    assert!(error.to_string().contains("key `cpu`: expected a string or a number"), "{error}");
}

#[test]
fn containerd_address_and_runtime_classes_are_configurable() {
    let line = ["--data-dir", "d", "--runtime", "containerd"];
    let containerd = |more: &[&str]| match resolved(&[&line[..], more].concat()).unwrap().runtime {
        RuntimeConfig::Containerd(containerd) => containerd,
        other => panic!("{other:?}"),
    };
    assert_eq!(containerd(&[]).address, PathBuf::from("/run/containerd/containerd.sock"));
    let other =
        containerd(&["--containerd-address", "/x", "--runtime-class", "gvisor=io.containerd.runsc.v1"]);
    assert_eq!(other.address, PathBuf::from("/x"));
    assert_eq!(other.classes["gvisor"], "io.containerd.runsc.v1");
}

fn resolved_file(content: impl AsRef<[u8]>) -> Result<AgentConfig, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, content).unwrap();
    let path = file.path().to_str().unwrap();
    resolved(&["--data-dir", "d", "--config", path])
        .map_err(|error| error.message().unwrap().replace(path, "FILE"))
}

fn labels(config: &AgentConfig) -> String {
    sandkeeper_cli_base::human::pairs(&config.labels)
}

#[test]
fn the_file_accepts_the_spellings_of_the_flags_in_any_encoding() {
    let text = "\u{feff}servers = 'a:1, b:2,'\r\nslots = '3'\r\nmemory = '23.5GiB'\r\nnetwork-nat = 'yes'\r\n\
                network_dns = '9.9.9.9'\r\nlabel = ['zone=\u{fc}']\r\n";
    let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
    for content in [text.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
        let config = resolved_file(content).unwrap();
        assert_eq!(config.servers, ["a:1", "b:2"]);
        assert_eq!((config.capacity.slots, config.capacity.memory_bytes), (3, 25_232_932_864));
        assert_eq!((config.network.nat, config.network.dns.len()), (true, 1));
        assert_eq!(labels(&config), "zone=\u{fc}");
    }
}

#[test]
fn labels_keep_their_text() {
    let config = resolved_file("[labels]\nversion = 1.10\ngpu = true\nnote = 'a, b=c '\npool = 'x'").unwrap();
    assert_eq!(labels(&config), "gpu=true,note=a, b=c ,pool=x,version=1.10");
    assert_eq!(labels(&resolved(&["--data-dir", "d", "--label", "a=1, b=2,"]).unwrap()), "a=1,b=2");
}

#[test]
fn an_error_in_the_file_has_its_line_and_a_remedy() {
    for (text, place, remedy) in [
        ("memory = 8192", "FILE:1: key `memory`", "did you mean 8192MiB?"),
        ("disk = '200'", "FILE:1: key `disk`", "200GiB?"),
        ("\nhost = 'a:80'", "FILE:2: key `host`", "must not have a port"),
        ("servers = ['http://a:1']", "FILE:1: key `servers`", "URL"),
        ("network_dns = [\n'9.9.9.9',\n'9.9.9.9:53']", "FILE:3: key `network_dns[1]`", "without a port"),
        ("[labels]\nzone = 'a'\nslots = 4", "FILE:3: key `slots`", "above the first table"),
        ("slots = 1\rcpu = 1", "line 1", "LF or CRLF"),
        ("\nslots =\u{a0}1", "line 2", "no-break space"),
        ("```toml\nslots = 1\n```", "line 1", "Markdown"),
        ("[labels]\na.b = 'c'", "FILE:2: key `labels.a`", "in quotes"),
    ] {
        let error = resolved_file(text).unwrap_err();
        assert!(error.contains(place) && error.contains(remedy), "{error}");
    }
}

#[test]
fn only_an_agent_that_has_run_may_keep_an_invalid_host() {
    let dir = tempfile::tempdir().unwrap();
    let host =
        |host| resolved(&["--data-dir", dir.path().to_str().unwrap(), "--host", host]).map(|it| it.host);
    for valid in ["worker", "::1", "[::1]", "0.0.0.0"] {
        assert_eq!(host(valid).unwrap(), valid);
    }
    for invalid in ["", "http://worker", "worker:80"] {
        assert!(matches!(host(invalid), Err(CliError::Usage(_))), "{invalid}");
    }
    std::fs::write(dir.path().join("ledger"), "").unwrap();
    assert_eq!(host("").unwrap(), "");
}
