//! The public items of the parts, at their released paths. All else that the parts export is internal.

#![allow(missing_docs, reason = "the parts document these modules")]

pub mod agents {
    pub use sandkeeper_control_api::agents::{AgentGate, Dirty, MAX_TUNNELS, Session, Sessions, Turns};

    pub mod members {
        pub use sandkeeper_control_api::agents::members::follow;
    }

    pub mod prefetch {
        pub use sandkeeper_control_api::agents::prefetch::{TemplateImages, follow};
    }
}

pub mod api {
    pub use sandkeeper_control_api::services::{
        ACTING_NAMESPACE_KEY, ACTOR_KEY, Api, DEFAULT_DEADLINE, DEFAULT_LONG_DEADLINE, MAX_ACTOR_BYTES,
        MAX_CREATE_STREAMS, MAX_DEADLINE, MAX_STREAMS, MAX_WATCHERS, PUBLIC_SERVICES, Parts, Retention,
        Searcher, public_descriptors, serve,
    };

    pub mod convert {
        pub use sandkeeper_control_api::services::convert::{MAX_REQUEST_BYTES, Retention};
    }

    pub mod status {
        pub use sandkeeper_control_api::services::status::DOMAIN;
    }
}

pub mod applier {
    pub use sandkeeper_control_leader::applier::{
        AgentView, Sent, SentKind, Step, VolumeStores, dispatch, reconcile,
    };

    pub mod losses {
        pub use sandkeeper_control_leader::applier::losses::run;
    }
}

pub mod backup {
    pub use sandkeeper_control_maintenance::backup::{
        BackupError, BackupInfo, RestoredInfo, restore, verify,
    };
}

pub mod clock {
    pub use sandkeeper_control_consensus::clock::{Clocks, LeaderClock};
}

pub mod commands {
    pub use sandkeeper_control_leader::commands::{CommandForwarder, Commands, SubmitError};
}

pub mod config {
    pub use sandkeeper_control_settings::{
        BackupSchedule, CLUSTER_VERSION, Config, DEFAULT_API_PORT, DEFAULT_BACKUP_INTERVAL,
        DEFAULT_BACKUP_KEEP, DEFAULT_CATCH_UP_ENTRIES, DEFAULT_CERTIFICATE_TTL, DEFAULT_CHECKPOINT_INTERVAL,
        DEFAULT_ELECTION, DEFAULT_HEARTBEAT, DEFAULT_HTTP_PORT, DEFAULT_LOST_AFTER, DEFAULT_ORPHAN_GRACE,
        DEFAULT_PEER_PORT, DEFAULT_REQUEST_RETENTION, DEFAULT_RETAIN_BYTES, DEFAULT_RETAIN_ENTRIES,
        DEFAULT_SERVER_REQUEST_RETENTION, DEFAULT_SNAPSHOT_LOG_BYTES, DEFAULT_UPLOAD_TIMEOUT,
        DEFAULT_VOLUME_GC_INTERVAL, DEFAULT_VOLUME_RETENTION, DEFAULT_VOLUME_SCRUB_PERIOD,
        HEARTBEATS_AN_ELECTION, IndexAgents, MAX_DURATION_NANOS, Placement, Reloadable, UserLimits,
    };
}

pub mod decider {
    pub use sandkeeper_control_leader::decider::{
        Answer, CommandQueue, Consensus, DeciderContext, Fate, Full, LeaderKnowledge, MAX_QUEUED_BYTES,
        MAX_QUEUED_COMMANDS, MAX_QUEUED_NEW_WORK, QueueSender, Queued, Refusal, ReporterId, Surroundings,
        Teller, Undecided, queue, run, supervise,
    };
}

pub mod disk {
    pub use sandkeeper_control_consensus::disk::{DiskSpace, LOW_WATER, LowDisks, LowNode, Room, keep};
}

pub mod history {
    pub use sandkeeper_control_consensus::history::{
        AppliedEntry, Digests, Elsewhere, FEED_BYTES, History, HistoryError, digests_of,
    };

    pub mod checkpoints {
        pub use sandkeeper_control_consensus::history::checkpoints::{Checkpoint, Checkpoints, INTERVAL};
    }

    pub mod feed {
        pub use sandkeeper_control_consensus::history::feed::{AppliedEntry, Digests, FEED_BYTES, Feed};
    }

    pub mod fold {
        pub use sandkeeper_control_consensus::history::fold::{
            Fold, LogSource, SourceError, applied, first_revision, revision_after,
        };
    }
}

pub mod inspect {
    pub use sandkeeper_control_maintenance::inspect::{
        InspectError, InspectedLog, InspectedSnapshot, Inspection, Problem, Verification, VerifiedFiles,
        VerifyProgress, inspect, verify,
    };
}

pub mod metrics {
    pub use sandkeeper_control_metrics::{
        CallLabels, CommandLabels, DROPPED_LOG_LINES, Metrics, Number, OneLabel, Sources,
    };
}

pub mod raft {
    pub use sandkeeper_control_consensus::raft::{
        LeaderTerm, LocalNode, MembershipError, OtherCluster, REMOVED, RaftNode, ReadError,
    };

    pub mod bootstrap {
        pub use sandkeeper_control_consensus::raft::bootstrap::{
            BootstrapError, Entered, announce_addresses, enter, locate_members,
        };
    }

    pub mod digests {
        pub use sandkeeper_control_consensus::raft::digests::NoDigests;
    }

    pub mod node {
        pub use sandkeeper_control_consensus::raft::node::{
            Disk, MemberStatus, NodeStatus, Proposal, ProposeError, RaftNode, Role, StartError,
        };
    }

    pub mod peer_service {
        pub use sandkeeper_control_consensus::raft::peer_service::{
            EventFinder, Forwarder, PeerApi, PeerServer,
        };
    }

    pub mod peers {
        pub use sandkeeper_control_consensus::raft::peers::{
            Admit, Introduce, InvalidAddress, PeerClient, Peers,
        };
    }

    pub mod replica {
        pub use sandkeeper_control_consensus::raft::replica::{Replica, View, WaitError};
    }

    pub mod types {
        pub use sandkeeper_control_consensus::raft::types::{
            Applied, EntryData, LogEntry, LogId, Member, NodeId, Snapshot, SnapshotMeta, StoredMembership,
            TypeConfig, Vote,
        };
    }
}

pub mod raft_types {
    pub use sandkeeper_control_log::raft_types::{
        Applied, EntryData, LogEntry, LogId, Member, NodeId, SnapshotMeta, StoredMembership, TypeConfig, Vote,
    };
}

pub mod recover {
    pub use sandkeeper_control_maintenance::recover::{
        RecoverError, Recovered, Recovery, Survivor, examine, resume,
    };
}

pub mod replica {
    pub use sandkeeper_control_consensus::replica::{Replica, View, WaitError};
}

pub mod secrets {
    pub use sandkeeper_control_leader::secrets::{KeyFileError, Secrets};
}

pub mod security {
    pub use sandkeeper_control_consensus::security::{NodeSecurity, Port, SecurityError};
}

pub mod selector {
    pub use sandkeeper_syntax::selector::{MAX_SELECTOR_BYTES, Selector, SelectorError, Term, Test};
}

pub mod ssh_key {
    pub use sandkeeper_control_api::ssh_key::{
        KeyError, SIGNATURE_DOMAIN, SshKeyId, check_format, id_of_fingerprint, is_signed, parse,
    };
}

pub mod storage {
    pub use sandkeeper_control_log::storage::{StorageError, describe};

    pub mod identity {
        pub use sandkeeper_control_log::storage::identity::NodeIdentity;
    }

    pub mod lock {
        pub use sandkeeper_control_log::storage::lock::DataDirLock;
    }

    pub mod log {
        pub use sandkeeper_control_log::storage::log::{
            FetchedLog, HistoryError, HistoryStart, LogOptions, LogReader, LogStats, LogStore,
        };
    }

    pub mod snapshot {
        pub use sandkeeper_control_log::storage::snapshot::{
            CHUNK_BYTES, MAX_HEADER_BYTES, ReceiveError, SnapshotBody, SnapshotFile, SnapshotId,
            SnapshotReceiver, SnapshotStore, SnapshotWriter,
        };
    }

    pub mod space {
        pub use sandkeeper_control_log::storage::space::{
            DiskSpace, DiskUsage, LOW_WATER, LowDisks, LowNode,
        };
    }
}
