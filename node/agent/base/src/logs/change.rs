//! Notifies the readers of a log when it changes, whichever process writes it.
//!
//! The kernel limits each user's inotify instances and watches. A process therefore has one instance, and all readers of
//! a file share one watch. A watch ends with its first event, so a busy log causes no more events than it has reads.

use std::collections::HashMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Once};

use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;

/// A write or truncation, a rotation, and the removal of a file that is still open.
const EVENTS: WatchFlags = WatchFlags::MODIFY.union(WatchFlags::MOVE_SELF).union(WatchFlags::ATTRIB);

/// `None` until an instance could be created. Its thread ends with it.
static INSTANCE: Mutex<Option<Instance>> = Mutex::new(None);

struct Instance {
    inotify: Arc<OwnedFd>,
    /// By watch descriptor.
    watches: HashMap<i32, Watch>,
}

#[derive(Default)]
struct Watch {
    /// Cancelled by the watch's first event.
    happened: CancellationToken,
    users: usize,
}

/// The next change of a file. Create it before reading the file, so that no change is missed.
#[derive(Debug)]
pub struct Change {
    descriptor: i32,
    happened: CancellationToken,
}

impl Change {
    /// `None` if the file is missing or a limit of the kernel is reached. The caller then polls. Blocks.
    pub fn watch(file: &Path) -> Option<Self> {
        static WARNED: Once = Once::new();
        let warn = |error: &io::Error| {
            if error.kind() != io::ErrorKind::NotFound {
                let advice = "raise fs.inotify.max_user_instances or max_user_watches";
                WARNED.call_once(|| tracing::warn!(%error, "cannot watch a log, so it is polled; {advice}"));
            }
        };
        Self::try_watch(file).inspect_err(warn).ok()
    }

    fn try_watch(file: &Path) -> io::Result<Self> {
        // The lock keeps the thread from handling the event before the watch is registered.
        let mut instance = INSTANCE.lock();
        let instance = match &mut *instance {
            Some(instance) => instance,
            empty @ None => empty.insert(Instance::start()?),
        };
        // Without MASK_ADD, an existing watch would miss events while its mask is replaced.
        let flags = EVENTS | WatchFlags::ONESHOT | WatchFlags::MASK_ADD;
        let descriptor = inotify::add_watch(&instance.inotify, file, flags)?;
        let watch = instance.watches.entry(descriptor).or_default();
        watch.users += 1;
        Ok(Self { descriptor, happened: watch.happened.clone() })
    }

    /// Whether the file may have changed.
    pub fn has_happened(&self) -> bool {
        self.happened.is_cancelled()
    }

    /// Waits until the file may have changed. Cancel safe.
    pub async fn happened(&self) {
        self.happened.cancelled().await;
    }
}

impl Drop for Change {
    fn drop(&mut self) {
        if let Some(instance) = &mut *INSTANCE.lock()
            && !self.has_happened()
            && let Some(watch) = instance.watches.get_mut(&self.descriptor)
        {
            watch.users -= 1;
            if watch.users == 0 {
                instance.end(self.descriptor);
            }
        }
    }
}

impl Instance {
    fn start() -> io::Result<Self> {
        let inotify = Arc::new(inotify::init(CreateFlags::CLOEXEC)?);
        let events = Arc::clone(&inotify);
        std::thread::Builder::new().name("log-changes".to_owned()).spawn(move || dispatch(&events))?;
        Ok(Self { inotify, watches: HashMap::new() })
    }

    fn end(&mut self, descriptor: i32) {
        if let Some(Watch { happened, .. }) = self.watches.remove(&descriptor) {
            // After an event, the kernel has removed it already.
            let _ = inotify::remove_watch(&self.inotify, descriptor);
            happened.cancel();
        }
    }
}

/// Wakes the users of each watch that has an event. If events were lost, it wakes all, and they start a new instance.
fn dispatch(inotify: &OwnedFd) {
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut events = inotify::Reader::new(inotify, &mut buffer);
    loop {
        match events.next() {
            Ok(event) if !event.events().contains(ReadFlags::QUEUE_OVERFLOW) => {
                if let Some(instance) = &mut *INSTANCE.lock() {
                    instance.end(event.wd());
                }
            }
            Err(Errno::INTR) => {}
            _ => break,
        }
    }
    let mut instance = INSTANCE.lock();
    for Watch { happened, .. } in
        instance.take().into_iter().flat_map(|instance| instance.watches.into_values())
    {
        happened.cancel();
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn readers_share_a_watch_that_only_their_own_log_ends() {
        let dir = tempfile::tempdir().unwrap();
        let [log, quiet] = ["a.log", "b.log"].map(|name| dir.path().join(name));
        assert!(Change::watch(&quiet).is_none());
        fs::write(&quiet, "").unwrap();
        let other = Change::watch(&quiet).unwrap();
        let changes: [fn(&Path) -> io::Result<()>; 3] = [
            |log| fs::write(log, "more"),
            |log| fs::rename(log, log.with_extension("1")),
            |log| fs::remove_file(log),
        ];
        for change in changes {
            let _open = fs::File::create(&log).unwrap();
            let [first, second] = [(); 2].map(|()| Change::watch(&log).unwrap());
            assert_eq!(first.descriptor, second.descriptor);
            drop(first);
            assert!(!second.has_happened());
            change(&log).unwrap();
            tokio::time::timeout(Duration::from_secs(60), second.happened()).await.unwrap();
        }
        assert!(!other.has_happened());
        let descriptor = other.descriptor;
        drop(other);
        let inotify = Arc::clone(&INSTANCE.lock().as_ref().unwrap().inotify);
        assert_eq!(inotify::remove_watch(inotify, descriptor), Err(Errno::INVAL), "its last user removed it");
    }
}
