//! The settings of each service. Pure.

use std::path::Path;

use sandkeeper_transport::address::join_host_port;
use toml::{Table, Value};

use crate::choices::{BackupSetting, Choices, Role};
use crate::facts::Facts;
use crate::layout::{AGENT_DATA, API_PORT, NODE_DATA, NODE_TLS, PEER_PORT, Service, TRUSTED};
use crate::site::Site;

const LOOPBACK: &str = "127.0.0.1";

type Settings = Vec<(&'static str, Value)>;

pub fn for_service(service: &Service, choices: &Choices, facts: &Facts) -> Table {
    let settings = if service == Service::SERVER {
        server(choices)
    } else if service == Service::AGENT {
        agent(choices, facts)
    } else {
        gateway(choices)
    };
    let mut table: Table = settings.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
    if service == Service::AGENT {
        add_site(&mut table, &choices.site);
        table.extend(choices.pool.clone().map(|pool| ("pool".to_owned(), Value::String(pool))));
    }
    table
}

fn add_site(agent: &mut Table, site: &Site) {
    agent.extend(site.agent.clone());
    // Without NAT, sandboxes have no egress at all, and the agent refuses a proxy.
    let has_nat = site.agent_flag("network_nat") != Some(false);
    agent.extend(site.agent_settings(Path::new(TRUSTED), has_nat));
    if has_nat && !site.proxy.is_empty() {
        agent.insert("network_proxy".to_owned(), site.proxy.as_str().into());
    }
}

fn listen(choices: &Choices, port: u16) -> Value {
    join_host_port(if choices.host.contains(':') { "::" } else { "0.0.0.0" }, port).into()
}

fn listen_metrics(choices: &Choices, port: u16) -> Value {
    if choices.exposes_metrics { listen(choices, port) } else { join_host_port(LOOPBACK, port).into() }
}

fn server(choices: &Choices) -> Settings {
    let mut settings: Settings = vec![
        ("name", choices.name.as_str().into()),
        ("data_dir", NODE_DATA.into()),
        ("tls_dir", NODE_TLS.into()),
        ("listen_api", listen(choices, API_PORT)),
        ("listen_peer", listen(choices, PEER_PORT)),
        ("listen_http", listen_metrics(choices, 7602)),
        ("advertise_api", join_host_port(&choices.host, API_PORT).into()),
        ("advertise_peer", join_host_port(&choices.host, PEER_PORT).into()),
    ];
    // If `bootstrap_expect` stayed, a node that had lost its data would form a second cluster.
    settings.push(if choices.role.is_first() && choices.members.is_empty() {
        ("bootstrap_expect", Value::Integer(1))
    } else {
        ("join", Value::Array(choices.members.iter().map(|member| member.peer.as_str().into()).collect()))
    });
    settings.extend(choices.non_voter.then(|| ("non_voter", true.into())));
    settings.extend(choices.volume_store.clone().map(|url| ("volume_store", Value::String(url))));
    let own_backups = choices.backup_store.clone().filter(|_| choices.backup_setting == BackupSetting::Node);
    settings.extend(own_backups.map(|url| ("backup_store", Value::String(url))));
    settings.extend(choices.hardened.then(|| ("activity_needs_grants", true.into())));
    // The agent on a control node's machine is as trusted as the node.
    settings.push(("index_agents", Value::Array(vec![choices.name.as_str().into()])));
    settings
}

fn agent(choices: &Choices, facts: &Facts) -> Settings {
    // The host keeps a share, which is larger if it runs a control node.
    let percent = if choices.role == Role::Worker { 90 } else { 75 };
    // Rounded, because the total differs slightly between boots.
    let mebibytes = ((facts.memory_bytes >> 20) * percent / 100 / 64).max(1) * 64;
    // The endpoints of sandboxes must name an address on which their ports listen.
    let host = if choices.hardened { LOOPBACK } else { &choices.host };
    let mut settings: Settings = vec![
        ("agent_id", choices.name.as_str().into()),
        ("host", host.into()),
        ("data_dir", AGENT_DATA.into()),
        ("servers", choices.servers().into()),
        ("remember_servers", true.into()),
        ("join_token_file", "join-token".into()),
        ("listen_http", listen_metrics(choices, 7606)),
        ("runtime", "oci".into()),
        ("network_nat", true.into()),
        ("store_access", "relay".into()),
        ("cpu", format!("{}m", (facts.cpu_millis * percent / 100).max(1000)).into()),
        ("memory", format!("{mebibytes}MiB").into()),
    ];
    if choices.hardened {
        settings.extend([("userns", true.into()), ("publish_address", LOOPBACK.into())]);
    }
    settings
}

fn gateway(choices: &Choices) -> Settings {
    let mut settings: Settings = vec![
        ("servers", choices.servers().into()),
        ("ca_file", "gateway/ca.crt".into()),
        ("token_file", "gateway/gateway.token".into()),
        ("signing_key_file", "gateway/signing.key".into()),
        ("https_cert_file", "gateway/fullchain.pem".into()),
        ("https_key_file", "gateway/privkey.pem".into()),
        ("listen", listen(choices, choices.gateway_port)),
        ("dns_listen", "127.0.0.1:7605".into()),
        ("listen_metrics", listen_metrics(choices, 7607)),
    ];
    if choices.domain.is_some() {
        settings.push(("domain", choices.gateway().into()));
    }
    settings
}
