//! Lends the directories of cache mounts to steps.
//!
//! The first user takes a directory out of the cache, and the last one puts it back. It is therefore neither measured nor
//! evicted while a command can change it, and does not survive a crash in between.

use std::io;
use std::path::PathBuf;

use super::{Cache, Scratch, Value};

/// A directory that steps are using.
#[derive(Debug, Default)]
pub(super) struct Lent {
    /// `None` while it is taken out or put back.
    directory: Option<Scratch>,
    users: usize,
    is_shared: bool,
    is_discarded: bool,
}

/// One step's use of a directory, which ends on drop.
pub(crate) struct Loan<'a> {
    cache: &'a Cache,
    key: String,
    pub(crate) path: PathBuf,
}

impl Cache {
    /// Returns `None` if the directory is in use, unless both sides share it. For its first user, `prepare` gets the
    /// directory that the cache has, and returns the one to use.
    pub(crate) fn lend(
        &self,
        key: &str,
        is_shared: bool,
        prepare: &dyn Fn(Option<Scratch>) -> io::Result<Scratch>,
    ) -> io::Result<Option<Loan<'_>>> {
        let loan = |path| Loan { cache: self, key: key.to_owned(), path };
        let mut all = self.lent.lock();
        if let Some(lent) = all.get_mut(key) {
            let Some(directory) = lent.directory.as_ref().filter(|_| is_shared && lent.is_shared) else {
                return Ok(None);
            };
            lent.users += 1;
            return Ok(Some(loan(directory.files())));
        }
        all.insert(key.to_owned(), Lent { users: 1, is_shared, ..Lent::default() });
        drop(all);
        // The loan exists before `prepare` runs, so that its drop frees the key after a failure.
        let mut loan = loan(PathBuf::new());
        let directory = prepare(self.take(key))?;
        loan.path = directory.files();
        self.lent.lock().entry(key.to_owned()).or_default().directory = Some(directory);
        Ok(Some(loan))
    }
}

impl Loan<'_> {
    /// Deletes the directory after its last user.
    pub(crate) fn discard(&self) {
        self.cache.lent.lock().entry(self.key.clone()).or_default().is_discarded = true;
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        let mut all = self.cache.lent.lock();
        let Some(lent) = all.get_mut(&self.key) else { return };
        lent.users -= 1;
        if lent.users > 0 {
            return;
        }
        let Lent { directory, is_discarded, .. } = std::mem::take(lent);
        drop(all);
        if let Some(directory) = directory.filter(|_| !is_discarded)
            && let Err(error) = self.cache.put(self.key.clone(), directory, Value::Nothing, true)
        {
            tracing::warn!(%error, "cannot keep a cache mount");
        }
        self.cache.lent.lock().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_users_that_share_hold_a_directory_together() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Cache::open(dir.path(), u64::MAX).unwrap();
        let lend = |is_shared| {
            cache.lend("key", is_shared, &|kept| kept.map_or_else(|| cache.scratch(), Ok)).unwrap()
        };
        assert!(cache.lend("key", false, &|_| Err(io::Error::other("full"))).is_err());
        let first = lend(true).unwrap();
        let second = lend(true).unwrap();
        let path = first.path.clone();
        drop(first);
        cache.shrink(0).unwrap();
        assert!(second.path == path && lend(false).is_none());
        drop(second);
        let only = lend(false).unwrap();
        assert!(only.path == path && lend(true).is_none());
        only.discard();
        drop(only);
        assert_ne!(lend(true).unwrap().path, path);
    }
}
