//! Acquires the cache mounts of a command.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use sandkeeper_dockerfile::plan::{CacheMount, MountKind, Run, Sharing};

use super::inputs::Inputs;
use crate::cache::{Loan, Scratch};

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Identifies a cache's directory.
pub(super) fn key(cache: &CacheMount, inputs: &Inputs<'_>) -> io::Result<String> {
    let seed = cache.from.as_ref().map(|from| inputs.content_digest(from, &cache.source, None));
    inputs.workspace.key("cache mount", &(&cache.id, cache.access, seed.transpose()?))
}

/// Returns the directories by [`key`]. They are acquired in that order, so builds cannot deadlock.
///
/// `is_forced`: the step ignores the step cache, so it empties the directories, unless an earlier step has.
pub(super) fn acquire<'a>(
    run: &Run,
    inputs: &Inputs<'a>,
    is_forced: bool,
) -> io::Result<BTreeMap<String, Loan<'a>>> {
    let host = inputs.workspace.host;
    let mut wanted = BTreeMap::new();
    for mount in &run.mounts {
        let MountKind::Cache(cache) = &mount.kind else { continue };
        // Another command could replace a mount point in the directory with a link.
        let is_unsafe = cache.sharing == Sharing::Shared && run.has_mounts_in(mount);
        let sharing = if is_unsafe { Sharing::Locked } else { cache.sharing };
        let (_, strictest) = wanted.entry(key(cache, inputs)?).or_insert((cache, sharing));
        *strictest = sharing.max(*strictest);
    }
    let mut loans = BTreeMap::new();
    for (key, (cache, sharing)) in wanted {
        let is_reset = is_forced && !host.was_done(&key) && !inputs.reset_caches.borrow().contains(&key);
        if is_reset {
            inputs.reset_caches.borrow_mut().insert(key.clone());
        }
        let loan = wait_for(&key, cache, if is_reset { Sharing::Locked } else { sharing }, is_reset, inputs)?;
        if is_reset {
            host.record_done(&key);
        }
        host.charge(loan.path.parent().unwrap_or(&loan.path));
        loans.insert(key, loan);
    }
    Ok(loans)
}

fn wait_for<'a>(
    key: &str,
    cache: &CacheMount,
    sharing: Sharing,
    is_reset: bool,
    inputs: &Inputs<'a>,
) -> io::Result<Loan<'a>> {
    let workspace = inputs.workspace;
    let prepare = |kept: Option<Scratch>| match (kept.filter(|_| !is_reset), &cache.from) {
        (Some(kept), _) => Ok(kept),
        (None, Some(from)) => inputs.copy_of(from, &cache.source),
        (None, None) => workspace.new_directory(cache.access),
    };
    let mut instance = 0_u32;
    let mut has_waited = false;
    loop {
        workspace.host.check(0)?;
        if let Some(loan) =
            workspace.cache.lend(&format!("{key}/{instance}"), sharing == Sharing::Shared, &prepare)?
        {
            return Ok(loan);
        }
        if sharing == Sharing::Private {
            // A private cache that is in use gets another directory, so the step need not wait.
            instance += 1;
            continue;
        }
        if !has_waited {
            has_waited = true;
            workspace.log.note(&format!("waiting for another build to release the cache {}", cache.id));
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}
