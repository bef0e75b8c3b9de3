//! Images, with a real containerd and real registries.

mod archives;
mod disk_space;
mod pulls;
mod support;
