//! The files of a release, installed as users install them. The checks are scripts, which name what they need.

mod guests;
mod packages;
