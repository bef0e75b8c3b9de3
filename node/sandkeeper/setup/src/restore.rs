//! `setup --restore`. It verifies the backup, the keys and the store before it writes anything.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use sandkeeper_cli_base::blocking::blocking_or_fail;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{self, note, with_progress};
use sandkeeper_client::{Client, v1};
use sandkeeper_control::backup;
use sandkeeper_control::internal::backup_contents::{self, Contents};
use sandkeeper_pki::{CertificateInfo, certificates_from_pem, files, fingerprint};
use sandkeeper_store::{BackupId, Store, StoreUrl};
use sandkeeper_system::unix_time;
use sandkeeper_vocabulary::nanos;
use tempfile::NamedTempFile;
use uuid::Uuid;

use crate::args::{self, SetupArgs};
use crate::ca_directory::CaDirectory;
use crate::choices::{BackupSetting, Choices, Restore, Role};
use crate::credentials::{self, NodeKeys};
use crate::facts::{Facts, has_certificate};
use crate::layout::{AGENT_DATA, LOCAL_BACKUPS, NODE_DATA, NODE_TLS, PKI, Service};
use crate::stored_backups;
use crate::{cluster, install, removal, systemd};

/// The agents of a backup become LOST within this many nanoseconds of its restore.
const RESTORE_NANOS: i64 = nanos::SECOND;

/// The backup that `--restore` selects.
struct Source {
    /// Its URL or path.
    name: String,
    path: PathBuf,
    _download: Option<NamedTempFile>,
    store: Option<StoreUrl>,
    /// The URL of its cluster's previous backup.
    previous: Option<String>,
}

/// A restore that has passed every check.
pub struct Prepared {
    source: Source,
    contents: Contents,
    /// None: the node keeps the keys that it has.
    keys: Option<NodeKeys>,
}

/// Checks the restore, and changes `choices` for it. None: there is none, or an earlier run has written its data.
pub async fn prepare(
    args: &SetupArgs,
    choices: &mut Choices,
    facts: &Facts,
) -> Result<Option<Prepared>, CliError> {
    let Some(url) = &args.disaster.restore else { return Ok(None) };
    if args.removal.discard_volumes && !args.removal.fenced {
        return Err(CliError::Usage("with --restore, --discard-volumes needs --fenced".to_owned()));
    }
    if args.disaster.drill {
        choices.backup_store = args.backup_store.clone().or(args::store(LOCAL_BACKUPS).ok());
    }
    let flags = format!("{url} {:?} {}", args.disaster.cluster, args.disaster.drill);
    match &choices.restore {
        _ if !facts.has_node_data => {}
        Some(earlier) if !earlier.is_written => {}
        Some(earlier) if earlier.flags == flags => {
            note(format!("Finishing the restore of {}", earlier.backup));
            return Ok(None);
        }
        _ => {
            return Err(anyhow!(
                "this machine has the data of a control node, which a restore never overwrites; use a new machine, or \
                 stop sandkeeper-server and move {NODE_DATA} away"
            )
            .into());
        }
    }
    let source = Source::find(url, args.disaster.cluster).await?;
    let contents = source.examine().await?;
    let saved = saved_keys(args, choices)?;
    let keys = saved.as_ref().map(|ca| issue_keys(ca, choices, &contents)).transpose()?;
    let key_dir = keys.as_ref().map_or(Path::new(NODE_TLS), NodeKeys::path);
    check_root(key_dir, saved.as_ref(), &contents)?;
    check_secrets_keys(key_dir, &contents)?;
    // A machine that is set up already keeps its own choice.
    if args.harden.is_none() && !facts.has_data {
        choices.hardened = contents.protection.hardened == Some(true);
    }
    choices.volume_store = check_store(args, &contents).await?.or(choices.volume_store.take());
    if !args.disaster.drill {
        check_old_nodes(key_dir, &contents).await?;
        let same = source.store.as_ref().and_then(|store| args::store(&store.to_string()).ok());
        choices.backup_store = args.backup_store.clone().or(same).or(choices.backup_store.take());
    }
    choices.role = if choices.role.has_agent() { Role::First } else { Role::FirstWithoutAgent };
    choices.members.clear();
    choices.backup_setting = BackupSetting::Pending;
    choices.restore = Some(Restore { flags, backup: source.name.clone(), is_written: false });
    Ok(Some(Prepared { source, contents, keys }))
}

impl Source {
    async fn find(text: &str, cluster: Option<Uuid>) -> Result<Self> {
        if Path::new(text).is_file() {
            return Ok(Self {
                name: text.to_owned(),
                path: text.into(),
                _download: None,
                store: None,
                previous: None,
            });
        }
        let backup = BackupId::from_url(text).ok();
        let exact = backup.as_ref().map(|(_, id)| *id);
        let store = backup.map_or_else(|| text.parse::<StoreUrl>(), |(store, _)| Ok(store));
        let store =
            store.map_err(|error| anyhow!("--restore is neither a file nor a store: {}", error.reason()))?;
        let all: Vec<_> = stored_backups::all(&store).await?.into_iter().map(|(id, _)| id).collect();
        let id = match exact {
            Some(id) => id,
            None => newest(&all, cluster).with_context(|| format!("cannot choose a backup in {store}"))?,
        };
        let previous = all.iter().rfind(|other| other.cluster == id.cluster && **other < id);
        let previous = previous.map(|previous| previous.url(&store));
        let download = stored_backups::fetch(&store, id).await?;
        let path = download.path().to_owned();
        Ok(Self { name: id.url(&store), path, _download: Some(download), store: Some(store), previous })
    }

    async fn examine(&self) -> Result<Contents> {
        let path = self.path.clone();
        let examining = sandkeeper_async::blocking(move || backup_contents::examine(&path));
        let contents = with_progress("verifying the backup", examining).await.with_context(|| {
            let older = self
                .previous
                .as_ref()
                .map(|url| format!("; to take the previous one, pass --restore '{url}'"));
            format!("the backup {} is damaged{}", self.name, older.unwrap_or_default())
        })?;
        ensure!(
            contents.secured,
            "{} is the backup of an open cluster, and setup runs only secured ones; use `sandkeeper cluster restore`",
            self.name
        );
        Ok(contents)
    }
}

/// The newest backup of `cluster`, or of the only cluster. `all` is sorted.
fn newest(all: &[BackupId], cluster: Option<Uuid>) -> Result<BackupId> {
    let latest: BTreeMap<_, _> = all.iter().map(|id| (id.cluster, *id)).collect();
    ensure!(!latest.is_empty(), "it has none");
    let only = latest.keys().next().copied().filter(|_| latest.len() == 1);
    if let Some(id) = cluster.or(only).and_then(|cluster| latest.get(&cluster)) {
        return Ok(*id);
    }
    let mut latest: Vec<_> = latest.into_values().collect();
    latest.sort_unstable();
    let rows = latest
        .iter()
        .map(|id| vec![id.cluster.to_string(), stored_backups::time_of(*id), id.revision.to_string()]);
    bail!(
        "choose one of these clusters with --cluster ID. Every restore, recovery and drill has an ID of its own.\n{}",
        output::table(&["CLUSTER", "NEWEST BACKUP", "REVISION"], rows)
    )
}

/// None: the node keeps the keys that it has.
fn saved_keys(args: &SetupArgs, choices: &Choices) -> Result<Option<CaDirectory>> {
    let is_used = choices.restore.as_ref().is_none_or(|earlier| earlier.is_written);
    if has_certificate(NODE_TLS) && is_used {
        // The machine's agent, gateway and admin have certificates from these too.
        note(format!("Using this machine's own keys in {NODE_TLS}"));
        return Ok(None);
    }
    if has_certificate(NODE_TLS) && args.disaster.keys.is_none() && !Path::new(PKI).exists() {
        return Ok(None);
    }
    let dir = args.disaster.keys.as_deref().unwrap_or(Path::new(PKI));
    let ca = CaDirectory::open(dir)
        .with_context(|| format!("set --keys to the saved copy of the old cluster's {PKI}"))?;
    Ok(Some(ca))
}

fn issue_keys(ca: &CaDirectory, choices: &Choices, contents: &Contents) -> Result<NodeKeys> {
    let keys = NodeKeys::issue(ca, choices)?;
    files::write(keys.path(), files::SECRETS_KEY, &ca.secrets_keys_for(contents)?)?;
    Ok(keys)
}

fn check_root(dir: &Path, saved: Option<&CaDirectory>, contents: &Contents) -> Result<()> {
    let Some(root) = &contents.root else { return Ok(()) };
    let trusted = certificates_from_pem(&files::read(dir, files::CA)?)?;
    let mut known: Vec<_> = trusted.iter().map(|der| fingerprint(der)).collect();
    let earlier = saved.map(CaDirectory::all_roots).transpose()?.unwrap_or_default();
    known.extend(earlier.iter().map(|root| root.info().fingerprint.clone()));
    if known.contains(root) {
        return Ok(());
    }
    let last_saved =
        contents.protection.saved_root.as_deref().and_then(|pem| CertificateInfo::from_pem(pem).ok());
    ensure!(
        last_saved.is_some_and(|last| known.contains(&last.fingerprint)),
        "these keys are not the backup's, whose CA has the fingerprint {root}; set --keys to that cluster's {PKI}"
    );
    output::warning(
        "these keys are from before the latest rotation of the CA. The restored cluster has the old CA again, so rotate it \
         once more, and let the workers that have survived join again",
    );
    Ok(())
}

fn check_secrets_keys(dir: &Path, contents: &Contents) -> Result<()> {
    let missing = contents.missing_keys(&files::read(dir, files::SECRETS_KEY)?);
    let missing = missing.map_err(|why| anyhow!("cannot read the keys for secrets: {why}"))?;
    ensure!(
        missing.is_empty(),
        "the backup has secrets that need the key {}, which these keys lack; add it to ca/{} in the --keys directory",
        missing.join(" and "),
        files::SECRETS_KEY
    );
    Ok(())
}

/// Returns the volume store, if the backup has one. Fails unless that store has the marker of the backup's cluster.
async fn check_store(args: &SetupArgs, contents: &Contents) -> Result<Option<String>> {
    let Some(recorded) = &contents.info.volume_store else { return Ok(None) };
    let url = args.volume_store.as_ref().unwrap_or(recorded);
    let url = args::store(url).map_err(|why| anyhow!("cannot use the backup's volume store {url}: {why}"))?;
    let advice = || {
        format!(
            "{url} is not the volume store of cluster {}; check the credentials, copy that store there, or set \
             --volume-store to where it is",
            contents.info.cluster_id
        )
    };
    let store = Store::open_existing(&url.parse()?).await.with_context(advice)?;
    ensure!(
        store.is_marked(contents.info.cluster_id.parse()?, recorded).await.with_context(advice)?,
        advice()
    );
    Ok(Some(url))
}

/// Two clusters with the same volumes and agents would fight over them.
async fn check_old_nodes(key_dir: &Path, contents: &Contents) -> Result<(), CliError> {
    if contents.servers.is_empty() {
        return Ok(());
    }
    let client = cluster::client(key_dir, contents.servers.clone())?;
    match cluster::survey(&client, &contents.servers).await.first() {
        None => Ok(()),
        Some(node) => Err(anyhow!(
            "the old cluster still answers at {}; if it has lost its quorum, run `sandkeeper setup --recover` there, \
             which keeps more than a backup has. Otherwise shut its control nodes down, or pass --drill for a copy",
            node.address
        )
        .into()),
    }
}

impl Prepared {
    /// Names the backup, and what comes back with it.
    pub fn summary(&self) -> String {
        let Contents { info, tokens, templates, .. } = &self.contents;
        output::fields([
            ("backup", self.source.name.clone()),
            ("cluster", info.cluster_id.clone()),
            ("last change", human::moment_and_age(info.last_event_nanos, unix_time::now_nanos())),
            ("sandboxes", info.sandboxes.to_string()),
            ("agents", info.agents.to_string()),
            ("templates", templates.to_string()),
            ("tokens", format!("{tokens}, including any that were revoked since")),
            (
                "volumes",
                format!(
                    "{}, with their files at that time; newer checkpoints become snapshots",
                    info.volumes
                ),
            ),
            ("volume store", human::or_none(info.volume_store.as_deref().unwrap_or_default())),
        ])
    }

    /// Writes the node's keys and data. No node runs on the data until the record says that it is complete.
    pub async fn write(self, choices: &mut Choices) -> Result<(), CliError> {
        systemd::stop(Service::SERVER).await?;
        install::record(choices)?;
        if let Some(keys) = &self.keys {
            credentials::install_node(keys)?;
        }
        // Only an interrupted run of this command can have left something here.
        for entry in fs::read_dir(NODE_DATA).into_iter().flatten() {
            let path = entry?.path();
            if !path.ends_with("lost+found") {
                fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path))?;
            }
        }
        let name = choices.name.clone();
        let restore = move || {
            Ok(backup::restore(&self.source.path, Path::new(NODE_DATA), &name, unix_time::now_nanos())
                .map(|_| self)?)
        };
        note("Restoring the backup");
        with_progress("restoring", blocking_or_fail(restore)).await?;
        choices.restore = choices.restore.take().map(|restore| Restore { is_written: true, ..restore });
        Ok(install::record(choices)?)
    }
}

/// Removes the backup's agents that have not joined, except this machine's own.
pub async fn fence_agents(args: &SetupArgs, choices: &Choices, admin: &Client) -> Result<(), CliError> {
    let restored = admin.status().await?.restored.unwrap_or_default();
    let has_ledger = Path::new(AGENT_DATA).join("ledger").exists();
    for agent in admin.list_agents(v1::ReadOptions::default()).await?.agents {
        let is_absent =
            agent.status() == v1::AgentStatus::Lost && agent.lost_since <= restored.time + RESTORE_NANOS;
        if is_absent && !(has_ledger && agent.agent_id == choices.name) {
            removal::remove_agent(admin, &agent, &args.removal).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn several_clusters_demand_a_choice() {
        let id = |cluster, seconds| BackupId {
            time: UNIX_EPOCH + Duration::from_secs(seconds),
            revision: seconds,
            cluster: Uuid::from_u128(cluster),
        };
        let all = [id(1, 10), id(1, 20), id(2, 30)];
        assert_eq!(newest(&all[..2], None).unwrap(), all[1]);
        assert_eq!(newest(&all, Some(Uuid::from_u128(1))).unwrap(), all[1]);
        for choice in [None, Some(Uuid::from_u128(3))] {
            let error = newest(&all, choice).unwrap_err().to_string();
            assert!(all.iter().all(|id| error.contains(&id.cluster.to_string())), "{error}");
        }
        assert!(newest(&[], None).is_err());
    }
}
