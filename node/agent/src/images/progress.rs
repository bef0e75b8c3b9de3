//! How far an image is on its way.

use std::fmt;

use tokio::sync::watch;

/// Where an image is on its way into containerd.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// The registry is asked what its name stands for.
    #[default]
    Resolving,
    /// Its blobs come in.
    Fetching {
        /// Bytes that are there.
        done: u64,
        /// Bytes in all.
        total: u64,
    },
    /// Its layers become a root file system.
    Unpacking {
        /// How many are.
        done: usize,
        /// How many there are.
        layers: usize,
    },
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MIB: f64 = 1024.0 * 1024.0;
        match *self {
            Self::Resolving => write!(f, "contacting the registry"),
            Self::Fetching { done, total } => {
                write!(f, "{:.1} of {:.1} MiB downloaded", done as f64 / MIB, total as f64 / MIB)
            }
            Self::Unpacking { done, layers } => write!(f, "{done} of {layers} layers unpacked"),
        }
    }
}

/// Tells whoever wants to know how far it is. Clones tell the same.
#[derive(Clone, Debug)]
pub struct Progress(watch::Sender<Stage>);

impl Default for Progress {
    fn default() -> Self {
        Self(watch::Sender::new(Stage::default()))
    }
}

impl Progress {
    /// Where it is now, and each change from now on.
    pub fn subscribe(&self) -> watch::Receiver<Stage> {
        self.0.subscribe()
    }

    pub(super) fn set(&self, stage: Stage) {
        self.0.send_replace(stage);
    }

    /// More bytes have come.
    pub(super) fn fetched(&self, bytes: u64) {
        self.0.send_modify(|stage| {
            if let Stage::Fetching { done, total } = stage {
                *done = done.saturating_add(bytes).min(*total);
            }
        });
    }
}
