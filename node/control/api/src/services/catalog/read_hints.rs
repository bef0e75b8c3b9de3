//! What sandboxes have read of their images, so that later starts fetch those files first.
//!
//! Hints are not replicated. A wrong or lost one costs only time, and agents report again what a node lacks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use sandkeeper_statemachine::{BlobDigest, Label};

/// The most paths of a report.
pub(super) const MAX_PATHS: usize = 4_096;
/// The reports that a layer keeps.
const REPORTS_PER_LAYER: usize = 3;
/// The most layers, so the reports take at most 192 MiB. Usual ones take a twentieth of that.
const MAX_LAYERS: usize = 4_096;

/// The reports of each namespace, by every layer of the image that they are about.
#[derive(Default)]
pub(in crate::services) struct ReadHints(Mutex<Table>);

#[derive(Default)]
struct Table {
    layers: BTreeMap<(Label, BlobDigest), Reports>,
    /// Counts the reports.
    clock: u64,
}

#[derive(Default)]
struct Reports {
    newest_first: VecDeque<Arc<[u32]>>,
    updated: u64,
}

impl ReadHints {
    /// The reports about the uppermost of `layers` that has any, which are given lowest first.
    pub(super) fn get(&self, namespace: &Label, layers: &[BlobDigest]) -> Vec<u32> {
        let table = self.0.lock();
        let found = layers.iter().rev().find_map(|layer| table.layers.get(&(namespace.clone(), *layer)));
        found
            .into_iter()
            .flat_map(|reports| &reports.newest_first)
            .flat_map(|paths| paths.iter().copied())
            .collect()
    }

    pub(super) fn report(&self, namespace: &Label, layers: &[BlobDigest], paths: &[u32]) {
        let paths: Arc<[u32]> = paths[..paths.len().min(MAX_PATHS)].into();
        let mut table = self.0.lock();
        table.clock += 1;
        let clock = table.clock;
        for layer in layers {
            let reports = table.layers.entry((namespace.clone(), *layer)).or_default();
            reports.updated = clock;
            reports.newest_first.retain(|earlier| !paths.starts_with(earlier));
            reports.newest_first.push_front(Arc::clone(&paths));
            reports.newest_first.truncate(REPORTS_PER_LAYER);
        }
        if table.layers.len() > MAX_LAYERS {
            // Dropping the older half at once keeps this rare.
            let mut times: Vec<_> = table.layers.values().map(|reports| reports.updated).collect();
            let median = *times.select_nth_unstable(MAX_LAYERS / 2).1;
            table.layers.retain(|_, reports| reports.updated > median);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layer(number: usize) -> BlobDigest {
        let mut digest = BlobDigest::default();
        digest.0[..8].copy_from_slice(&(number as u64).to_be_bytes());
        digest
    }

    #[test]
    fn an_image_gets_its_own_hints_or_those_of_its_base_but_never_another_namespaces() {
        let hints = ReadHints::default();
        let team: Label = "team".parse().unwrap();
        hints.report(&team, &[layer(0), layer(1)], &[1]);
        hints.report(&team, &[layer(0), layer(1)], &[1, 2]);
        hints.report(&team, &[layer(0), layer(2)], &[3]);
        assert_eq!(hints.get(&team, &[layer(0), layer(1)]), [1, 2]);
        assert_eq!(hints.get(&team, &[layer(0), layer(3)]), [3, 1, 2]);
        assert!(hints.get(&"other".parse().unwrap(), &[layer(0), layer(1)]).is_empty());
    }

    #[test]
    fn a_base_in_use_outlasts_the_images_on_it() {
        let hints = ReadHints::default();
        let team: Label = "team".parse().unwrap();
        for number in 1..3 * MAX_LAYERS {
            hints.report(&team, &[layer(0), layer(number)], &[number as u32]);
        }
        assert!(hints.0.lock().layers.len() <= MAX_LAYERS);
        assert_eq!(hints.get(&team, &[layer(0), layer(1)]).len(), REPORTS_PER_LAYER);
    }
}
