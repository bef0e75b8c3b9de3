//! The public items of the parts, at their released paths. All else that the parts export is internal.

#![allow(missing_docs, reason = "the parts document these modules")]

pub mod config {
    pub use sandkeeper_agent_settings::{
        AcceleratorChoice, AgentConfig, Capacity, ContainerdConfig, CpuLevel, DEFAULT_CDI_DIRS,
        DEFAULT_HEARTBEAT_INTERVAL, DEFAULT_POOL, DEFAULT_PORT_RANGE, DEFAULT_PROCESSES, DEFAULT_SUBNET,
        DEFAULT_TERMINATE_GRACE, NetworkConfig, OciConfig, OnPressure, ProcessConfig, QemuConfig, Reserve,
        RuntimeConfig, SimulatedConfig, StoreAccess, TlsConfig, TokenSource, VolumesConfig, default_agent_id,
    };
}

pub mod images {
    pub use sandkeeper_agent_images::{
        ContainerdFault, DEFAULT_PULL_DEADLINE, DEFAULT_SNAPSHOTTER, DEFAULT_SOCKET, DIRECTORY, Image,
        ImageError, ImageList, ImageLoading, ImageName, Images, ImagesConfig, InvalidMirror, ListedImage,
        Mirror, NAMESPACE, Progress, RegistryConfig, SavedBlob, SavedImages, Stage, docker_login,
        stored_login,
    };
}

pub mod shim {
    pub use crate::stages::run;
    pub use sandkeeper_agent_shim::{GENERATION_VARIABLE, GUARD, ID_VARIABLE, SERVER, SHIM};

    pub mod rootless {
        pub use sandkeeper_agent_shim::rootless::{enter, enter_for_images, remove_dir};
    }
}
