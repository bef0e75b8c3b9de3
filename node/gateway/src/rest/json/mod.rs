//! The JSON forms that several routes share.

pub(super) mod options;
pub(super) mod owner;
pub(super) mod sandbox;
pub(super) mod spec;
pub(super) mod values;
