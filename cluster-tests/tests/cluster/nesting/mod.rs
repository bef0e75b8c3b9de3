//! Containers with `--nesting`. Most checks are shell functions in `cluster-tests/nesting/`.

mod basics;
mod docker;
mod refusals;
