//! Tests of the documentation: the commands of the README, the tutorial and the recovery page work as shown, links
//! resolve, and the index is complete.

mod commands;
mod links;
mod output;
mod readme;
mod recovery;

use cluster_tests::scripts::repository;
