//! The Helm chart, the kustomize base, and the commands in `docs/operate/kubernetes.md`.

mod chart;
mod installation;

use cluster_tests::scripts::repository;
