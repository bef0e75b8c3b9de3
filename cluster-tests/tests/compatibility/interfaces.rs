//! Every interface of the earlier releases still exists. `released/*.txt` list them, one a line.
//!
//! The checks use exit codes and error messages. They do not depend on help text.

use std::collections::BTreeSet;
use std::fs;

use cluster_tests::{Cluster, ClusterOptions, Ended, Process, eventually, http_get, run_to_end};
use futures::{StreamExt, stream};
use serde_json::Value;
use test_ports::Ports;

use crate::cli::{json, text};

const COMMAND_LINE: &[&str] = &["command", "alias", "internal", "switch", "option", "value", "variable"];
const SETTINGS: &[&str] = &["setting"];
const PROTOCOL: &[&str] = &["rpc", "message", "field", "enum"];
const RUNNING: &[&str] = &["route", "metric", "label", "sandbox-variable", "agent", "gateway", "operation"];

/// The lines of the lists whose first word is one of `kinds`.
fn released(kinds: &[&str]) -> Vec<String> {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compatibility/released");
    let list = ["0.1.0", "6800da9c", "f2a14374", "cf1b3b5d", "4417dbac"]
        .map(|name| fs::read_to_string(format!("{directory}/{name}.txt")).unwrap())
        .concat();
    let mut lines = Vec::new();
    for line in list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let kind = line.split(' ').next().unwrap();
        assert!([COMMAND_LINE, SETTINGS, PROTOCOL, RUNNING].concat().contains(&kind), "unknown kind: {line}");
        if kinds.contains(&kind) {
            lines.push(line.to_owned());
        }
    }
    assert!(!lines.is_empty());
    lines
}

/// Fails with the released lines of these kinds that are not in `found`.
fn compare(kinds: &[&str], found: &BTreeSet<String>) -> Result<(), String> {
    let missing: Vec<_> = released(kinds).into_iter().filter(|line| !found.contains(line)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(format!("these released interfaces are missing or changed; restore them:\n{}", missing.join("\n")))
}

#[track_caller]
fn assert_released(kinds: &[&str], found: &BTreeSet<String>) {
    compare(kinds, found).unwrap_or_else(|missing| panic!("{missing}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_flags_and_variables_exist() {
    let probes =
        stream::iter(released(COMMAND_LINE)).map(|line| async { accepts(&line).await.then_some(line) });
    let found: Vec<_> = probes.buffer_unordered(4).collect().await;
    assert_released(COMMAND_LINE, &found.into_iter().flatten().collect());
    for flag in released(&["switch", "option"]).iter().filter(|flag| flag.contains(" terminate : ")) {
        let of_stop = flag.replace(" terminate : ", " stop : ");
        assert!(accepts(&of_stop).await, "`stop` was an alias of `terminate`; restore: {of_stop}");
    }
}

/// Probes one line of the form `KIND COMMAND... : DETAIL...`. No probe runs a command.
async fn accepts(line: &str) -> bool {
    let (head, details) = line.split_once(" : ").unwrap_or((line, ""));
    let head: Vec<_> = head.split(' ').collect();
    let (kind, command) = (head[0], &head[1..]);
    let details: Vec<_> = details.split_whitespace().collect();
    // clap parses from left to right, so it reaches `--help` only if it accepts all arguments before it.
    let with = async |argument: &str| run_to_end([command, &[argument, "--help"]].concat()).await;
    let help = async |command: &[&str]| run_to_end([&["help"], command].concat()).await;
    let succeeded = |ended: &Ended| ended.code == Some(0);
    match (kind, &details[..]) {
        ("command", []) => succeeded(&help(command).await),
        // `stop` is now a command. Its flags are checked above, and its effect in the module `volumes`.
        ("alias", ["terminate"]) if command == ["stop"] => succeeded(&help(command).await),
        ("alias", target) => {
            let alias = help(command).await;
            succeeded(&alias) && alias.stdout == help(target).await.stdout
        }
        // An internal command rejects the arguments with exit code 1. clap rejects an unknown command with 2.
        ("internal", []) => with("--no-such-flag").await.code == Some(1),
        ("switch" | "value", spellings @ [_, ..]) => {
            stream::iter(spellings).all(async |spelling| succeeded(&with(spelling).await)).await
        }
        ("option", [long, short @ ..]) => {
            // The error names the option, so equal errors show that both spellings mean the same one.
            let error = with(long).await.stderr;
            error.contains("a value is required")
                && stream::iter(short).all(async |short| with(short).await.stderr == error).await
        }
        ("variable", names @ [_, ..]) => {
            let help: String = help(command).await.stdout.split_whitespace().collect();
            names.iter().all(|name| {
                help.contains(&format!("[env:{name}]")) || help.contains(&format!("[env:{name}="))
            })
        }
        _ => panic!("malformed line: {line}"),
    }
}

#[tokio::test]
async fn settings_keys_exist() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("settings.toml");
    // No setting takes this value, so a known key gets an error about the value.
    let is_known = async |command: &str, key: &str| {
        fs::write(&file, format!("{key} = [[[]]]")).unwrap();
        let error = run_to_end([command, "--config", text(&file)]).await.stderr;
        assert!(error.contains(&format!("key `{key}")), "{error}");
        !error.contains("unknown key")
    };
    assert!(!is_known("server", "history.no_such_key").await && !is_known("agent", "no_such_key").await);
    let mut found = BTreeSet::new();
    for line in released(SETTINGS) {
        let words: Vec<_> = line.split(' ').collect();
        if is_known(words[1], words[2]).await {
            // A known key also proves its table.
            found.extend(line.rsplit_once('.').map(|(table, _)| table.to_owned()));
            found.insert(line);
        }
    }
    assert_released(SETTINGS, &found);
}

#[test]
fn rpcs_fields_and_enum_values_exist() {
    let pool = sandkeeper_proto::descriptor_pool();
    let mut found = BTreeSet::new();
    for service in pool.services() {
        for method in service.methods() {
            let stream = |streaming| if streaming { "stream " } else { "" };
            found.insert(format!(
                "rpc {} ({}{}) returns ({}{})",
                method.full_name(),
                stream(method.is_client_streaming()),
                method.input().full_name(),
                stream(method.is_server_streaming()),
                method.output().full_name(),
            ));
        }
    }
    for message in pool.all_messages() {
        found.insert(format!("message {}", message.full_name()));
        for field in message.fields() {
            let proto = field.field_descriptor_proto();
            let kind = match proto.type_name().strip_prefix('.') {
                Some(name) => name.to_owned(),
                None => proto.r#type().as_str_name().trim_start_matches("TYPE_").to_lowercase(),
            };
            let label = match field.containing_oneof() {
                _ if proto.proto3_optional() => "optional ".to_owned(),
                Some(oneof) => format!("oneof {} ", oneof.name()),
                None if field.is_list() || field.is_map() => "repeated ".to_owned(),
                None => String::new(),
            };
            found.insert(format!("field {} = {} {label}{kind}", field.full_name(), field.number()));
        }
    }
    for kind in pool.all_enums() {
        let values = kind.values();
        found.extend(
            values.map(|value| format!("enum {}.{} = {}", kind.full_name(), value.name(), value.number())),
        );
    }
    assert_released(PROTOCOL, &found);
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_metrics_and_sandbox_variables_exist() {
    let mut cluster =
        Cluster::prepare(ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() }).await;
    let ports = Ports::take(3);
    let [agent, gateway, rest] = [0, 1, 2].map(|index| ports.addresses()[index].clone());
    cluster.agents[0].flags.push(format!("--listen-http={agent}"));
    cluster.start_all().await;
    let token = json(&cluster, "token create gateway --role gateway").await;
    let mut command =
        cluster.command(&format!("gateway --listen {rest} --listen-metrics {gateway} --dns-listen off"));
    command.env("SANDKEEPER_TOKEN", token["token"].as_str().unwrap());
    let _gateway = Process::start(command, &cluster.folder().join("gateway.log"));
    // Some metrics have no samples until a sandbox has run and exited.
    let environment = cluster.cli("run job -- env").await;
    let names = environment.lines().filter_map(|line| Some(line.split_once('=')?.0));
    let variables: BTreeSet<_> = names.map(|name| format!("sandbox-variable {name}")).collect();
    eventually("all released routes, metrics and variables are found", || async {
        let mut found = variables.clone();
        let document: Value = serde_json::from_str(&http_get(&rest, "/openapi.json").await?.1).unwrap();
        for (path, methods) in document["paths"].as_object().unwrap() {
            found.extend(
                methods.as_object().unwrap().keys().map(|method| format!("operation {method} {path}")),
            );
        }
        for (prefix, address) in [("", &cluster.nodes[0].http), ("agent ", &agent), ("gateway ", &gateway)] {
            for route in released(&["route"]) {
                if http_get(address, route.trim_start_matches("route GET ")).await?.0 == 200 {
                    found.insert(format!("{prefix}{route}"));
                }
            }
            let metrics = http_get(address, "/metrics").await?.1;
            found.extend(metrics.lines().flat_map(metric_lines).map(|line| format!("{prefix}{line}")));
        }
        compare(RUNNING, &found)
    })
    .await;
}

/// Converts a line of `/metrics` to lines of the list.
fn metric_lines(line: &str) -> Vec<String> {
    if let Some(name_and_type) = line.strip_prefix("# TYPE ") {
        return vec![format!("metric {name_and_type}")];
    }
    let Some((name, rest)) = line.split_once('{') else { return Vec::new() };
    let labels = rest.split('}').next().unwrap().split(',');
    let keys = labels.clone().map(|label| label.split('=').next().unwrap());
    keys.chain(labels).map(|label| format!("label {name} {label}")).collect()
}
