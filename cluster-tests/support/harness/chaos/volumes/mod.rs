//! The campaign's view of volumes: what the history says, what the sandboxes wrote, and what the store holds.

pub mod damage;
pub mod evidence;
pub mod image;
pub mod model;
pub mod notes;
pub mod objects;
pub mod settings;
pub mod write_log;
