//! The calls that setup makes as this machine's admin.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::join_all;
use sandkeeper_cli_base::durations::proto_duration;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::{Client, Code, v1};
use sandkeeper_pki::files;
use sandkeeper_store::Store;
use tokio::time::sleep;
use uuid::Uuid;

use crate::choices::Choices;
use crate::layout::ADMIN;
use crate::member::Member;
use crate::plan::Plan;
use crate::systemd::{DEADLINE, POLL_INTERVAL};

const CALL_DEADLINE: Duration = Duration::from_secs(30);
/// How long a node may take to show that it is alive, and again that it has a quorum.
const PROBE_DEADLINE: Duration = Duration::from_secs(5);
/// How long a new leader may take to mark its store.
const MARKER_DEADLINE: Duration = Duration::from_secs(15);
const TOKEN_LIFETIME: Duration = Duration::from_hours(1);

pub fn admin(servers: Vec<String>) -> Result<Client, CliError> {
    client(Path::new(ADMIN), servers)
}

/// A client with the certificate in a TLS directory.
pub fn client(dir: &Path, servers: Vec<String>) -> Result<Client, CliError> {
    let builder = Client::builder().servers(servers).deadline(CALL_DEADLINE).ca_file(dir.join(files::CA));
    Ok(builder.certificate_files(dir.join(files::CERTIFICATE), dir.join(files::KEY)).build()?)
}

/// A control node that has responded.
pub struct Responder {
    pub address: String,
    pub status: v1::GetStatusResponse,
    pub has_quorum: bool,
}

/// Asks each of these addresses, and returns the nodes that respond.
pub async fn survey(client: &Client, addresses: impl IntoIterator<Item = &String>) -> Vec<Responder> {
    let ask = async |address: &String| {
        let node = client.with_deadline(PROBE_DEADLINE).on_server(address).ok()?;
        let status = node.status().await.ok()?;
        let has_quorum = node.list_members(v1::ReadOptions::default()).await.is_ok();
        Some(Responder { address: address.clone(), status, has_quorum })
    };
    join_all(addresses.into_iter().map(ask)).await.into_iter().flatten().collect()
}

/// Whether the cluster waits for `cluster confirm-restore`.
pub async fn is_unconfirmed(admin: &Client) -> Result<bool, CliError> {
    Ok(admin.status().await?.restored.is_some_and(|restored| !restored.confirmed))
}

/// The agent of this name, if the cluster has it.
pub async fn agent(admin: &Client, name: &str) -> Result<Option<v1::Agent>, CliError> {
    match admin.get_agent(name, v1::ReadOptions::default()).await {
        Err(error) if error.code() == Some(Code::NotFound) => Ok(None),
        found => Ok(found?.agent),
    }
}

/// Lists the members. Waits until the machine `own` has its role, and the cluster has its address.
pub async fn members(admin: &Client, own: Option<&Choices>) -> Result<Vec<Member>> {
    let began = Instant::now();
    loop {
        let members = admin.list_members(v1::ReadOptions::default()).await?.members;
        let has_joined = |own: &Choices| {
            let found = members.iter().find(|found| found.name == own.name && !found.api_address.is_empty());
            found.is_some_and(|found| own.non_voter || found.role() == v1::MemberRole::Voter)
        };
        if own.is_none_or(has_joined) {
            return Ok(members.iter().map(Member::from).collect());
        }
        ensure!(
            began.elapsed() < DEADLINE,
            "this control node is still catching up; repeat this command later"
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// Fails with `advice` unless the leader has written its marker to the volume store that this machine reaches.
pub async fn require_store(admin: &Client, choices: &Choices, plan: &Plan, advice: &str) -> Result<()> {
    let url = choices.stores().into_iter().next().context("there is no volume store; set --volume-store")?;
    let cluster: Uuid = admin.status().await?.cluster_id.parse()?;
    let store = match url.as_directory() {
        Some(_) => Store::open_existing(&url).await?,
        None => Store::open_with(&url, plan.store_variables.clone()).await?,
    };
    let began = Instant::now();
    while began.elapsed() < MARKER_DEADLINE {
        if matches!(store.is_marked(cluster, &url.to_string()).await, Ok(true)) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    bail!("the cluster does not use the store at {url}; {advice}")
}

pub async fn join_token(admin: &Client, role: v1::Role, uses: usize) -> Result<String, CliError> {
    let request = v1::CreateTokenRequest {
        name: format!("join-{}", &Uuid::new_v4().simple().to_string()[..8]),
        role: role.into(),
        ttl: Some(proto_duration("the token's lifetime", TOKEN_LIFETIME)?),
        max_uses: uses as u32,
        ..Default::default()
    };
    Ok(admin.create_token(request).await?.token)
}
