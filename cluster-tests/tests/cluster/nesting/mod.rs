//! Containers with `--nesting`. Most checks are shell functions in `cluster-tests/tests/scripts/nesting/`.

mod basics;
mod docker;
mod refusals;
