//! Makes the cluster's schedule of backups follow the flags, and this machine follow that schedule.

use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::{Client, v1};

use crate::args;
use crate::choices::{BackupSetting, Choices};
use crate::layout::{LOCAL_BACKUPS, Service};
use crate::plan::{Action, Plan};

/// `chosen`: a flag of this run has set the store in `choices`. Returns a paragraph for the operator.
pub async fn reconcile(
    choices: &mut Choices,
    chosen: bool,
    plan: &Plan,
    admin: &Client,
) -> Result<Option<String>, CliError> {
    let status = admin.status().await?;
    let is_local = choices.backup_store == args::store(LOCAL_BACKUPS).ok();
    let Some(backups) = status.backups else {
        // The cluster is not upgraded yet, so only the node's own setting works.
        if choices.backup_setting == BackupSetting::Pending {
            choices.backup_store.take_if(|_| is_local && !chosen);
        }
        choices.backup_setting = BackupSetting::Node;
        return Ok(None);
    };
    let is_edited = plan
        .files
        .iter()
        .any(|file| file.path == Service::SERVER.settings && file.action == Action::KeepEdited);
    let is_unset = match choices.backup_setting {
        BackupSetting::Node => true,
        BackupSetting::Pending => choices.role.is_first(),
        BackupSetting::Cluster => false,
    };
    let mut schedule = backups.schedule.clone();
    if let Some(store) = choices.backup_store.clone().filter(|_| chosen || (is_unset && schedule.is_none())) {
        let rest = schedule.or_else(|| backups.node_schedule.clone()).unwrap_or_default();
        schedule = Some(v1::BackupSchedule { store, ..rest });
        admin.set_backup_schedule(schedule.clone()).await?;
    }
    let store = schedule.map(|schedule| schedule.store);
    let is_new = store != backups.schedule.map(|old| old.store);
    // The operator's own setting stays.
    if !(is_edited && backups.node_schedule.is_some()) {
        choices.backup_setting = BackupSetting::Cluster;
        // This node's service cannot see some directories. Its backups then fail, which `doctor` reports.
        choices.backup_store = store.as_deref().and_then(|url| args::store(url).ok());
    }
    Ok(match store {
        None => Some(
            "The cluster takes no backups. To change that, run `sandkeeper setup --backup-store URL`."
                .to_owned(),
        ),
        Some(store) if Ok(&store) == args::store(LOCAL_BACKUPS).as_ref() => Some(format!(
            "Backups go to {LOCAL_BACKUPS} on the leader, and would be lost with that machine.\nFor a safe place, run \
             `sandkeeper setup --backup-store URL`."
        )),
        Some(store) if is_new && status.members.len() > 1 => Some(format!(
            "Backups now go to {store}, whichever node leads.\nUnless the other control nodes can already write there, \
             give them the same --backup-store."
        )),
        Some(store) => Some(format!("Backups go to {store}.")),
    })
}
