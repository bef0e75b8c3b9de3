//! The progress of a pull or an import.

use std::fmt;

use tokio::sync::watch;

/// The stage of a pull or an import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// The registry is resolving the name.
    #[default]
    Resolving,
    /// Blobs are being downloaded.
    Fetching {
        /// Bytes present.
        done: u64,
        /// Total bytes.
        total: u64,
    },
    /// Layers are being unpacked.
    Unpacking {
        /// Layers unpacked.
        done: usize,
        /// Total layers.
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

/// Publishes progress to subscribers. Clones share the channel.
#[derive(Clone, Debug)]
pub struct Progress(watch::Sender<Stage>);

impl Default for Progress {
    fn default() -> Self {
        Self(watch::Sender::new(Stage::default()))
    }
}

impl Progress {
    /// The current stage and all later changes.
    pub fn subscribe(&self) -> watch::Receiver<Stage> {
        self.0.subscribe()
    }

    pub fn set(&self, stage: Stage) {
        self.0.send_replace(stage);
    }

    /// Adds downloaded bytes.
    pub fn fetched(&self, bytes: u64) {
        self.0.send_modify(|stage| {
            if let Stage::Fetching { done, total } = stage {
                *done = done.saturating_add(bytes).min(*total);
            }
        });
    }
}
