//! Reports on standard error what a command has discarded.

use std::time::Duration;

use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::output::note;
use sandkeeper_client::v1::{self, Phase};

/// A lookup only improves a message, so it must not delay its command for long.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The sandbox as it is before a command.
pub async fn before(target: v1::SandboxRef, context: &Context) -> Option<v1::Sandbox> {
    context.client.with_deadline(LOOKUP_TIMEOUT).get(target, v1::ReadOptions::default()).await.ok()?.sandbox
}

pub fn has_disk(sandbox: &v1::Sandbox) -> bool {
    sandbox.volumes.iter().any(|mount| mount.kind() == v1::VolumeKind::Disk)
}

/// Whether its root file system is on a volume, and so outlasts the loss of its memory.
pub fn has_root_on_volume(sandbox: &v1::Sandbox) -> bool {
    has_disk(sandbox)
        || (sandbox.has_kept_files && sandbox.options.as_ref().is_some_and(|options| options.save_memory))
}

/// Whether it was created with `--keep-files`.
pub fn always_keeps_files(sandbox: &v1::Sandbox) -> bool {
    sandbox.options.as_ref().is_some_and(|options| options.keep_files)
}

pub fn note_memory(before: &v1::Sandbox) {
    if !before.saved_on_machine.is_empty() {
        note(format!("The saved memory of {} is discarded.", before.name));
    }
}

/// `advice` continues the sentence.
pub fn note_files(before: &v1::Sandbox, advice: &str) {
    let has_run = matches!(before.phase(), Phase::Running | Phase::Suspended | Phase::Lost | Phase::Failed);
    if !has_disk(before) && !before.image.is_empty() && (has_run || before.has_kept_files) {
        let place = if before.volumes.iter().all(|mount| mount.kind() == v1::VolumeKind::Machine) {
            ""
        } else {
            " outside its volumes"
        };
        note(format!("The files that {} has written{place} are discarded{advice}.", before.name));
    }
}
