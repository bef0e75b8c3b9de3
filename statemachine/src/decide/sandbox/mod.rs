//! Decides what happens to a sandbox after its create: the commands of its owner, and the reports of its agent.

pub(super) mod egress;
pub(super) mod image;
pub(super) mod kept_files;
pub(super) mod layers;
pub(super) mod life;
pub(super) mod memory;
pub(super) mod recovery;
pub(super) mod report;
pub(super) mod resize;
pub(super) mod stop;
pub(super) mod suspend;
