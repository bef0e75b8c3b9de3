//! Compares the digests of all control nodes.

use std::collections::{BTreeMap, BTreeSet};

use crate::nodes::problem::{Kind, Problem};

/// The digests of a node, at a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Digests {
    /// Digests can only be compared at one revision.
    pub revision: u64,
    pub history: String,
    pub state: String,
}

/// The result of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A majority responded, with the same digests at the same revision.
    Identical,
    /// Two nodes at one revision have different digests.
    Different,
    /// The nodes are at different revisions, so the comparison is inconclusive.
    DifferentRevisions,
    /// No majority responded, so the responses may not reflect the cluster's state.
    Minority,
    /// No node responded.
    NoResponse,
}

/// All nodes, compared.
#[derive(Debug)]
pub struct Comparison {
    /// The result.
    pub verdict: Verdict,
    nodes: usize,
    /// The names of the nodes that did not respond.
    silent: Vec<String>,
    revision: u64,
}

impl Comparison {
    /// Compares nodes, given each one's name and, if it responded, its digests.
    pub fn new(nodes: impl IntoIterator<Item = (String, Option<Digests>)>) -> Self {
        let mut at_revision: BTreeMap<u64, BTreeSet<(String, String)>> = BTreeMap::new();
        let mut count = 0;
        let mut silent = Vec::new();
        for (name, digests) in nodes {
            count += 1;
            match digests {
                Some(Digests { revision, history, state }) => {
                    at_revision.entry(revision).or_default().insert((history, state));
                }
                None => silent.push(name),
            }
        }
        silent.sort();
        let responded = count - silent.len();
        let verdict = if at_revision.values().any(|digests| digests.len() > 1) {
            Verdict::Different
        } else if responded == 0 {
            Verdict::NoResponse
        } else if responded <= count / 2 {
            Verdict::Minority
        } else if at_revision.len() > 1 {
            Verdict::DifferentRevisions
        } else {
            Verdict::Identical
        };
        let revision = at_revision.keys().next_back().copied().unwrap_or_default();
        Self { verdict, nodes: count, silent, revision }
    }

    /// The problem, if the comparison failed.
    pub fn problem(&self) -> Option<Problem> {
        let (kind, message) = match self.verdict {
            Verdict::Identical | Verdict::DifferentRevisions => return None,
            Verdict::Different => {
                (Kind::Diverged, "the nodes' digests differ; see docs/operate/troubleshooting.md.")
            }
            Verdict::Minority | Verdict::NoResponse => {
                (Kind::Inconclusive, "the comparison is inconclusive, because no majority sent digests.")
            }
        };
        Some(Problem::for_cluster(kind, message))
    }

    /// The result as a sentence.
    pub fn sentence(&self) -> String {
        let Self { verdict, nodes, silent, revision } = self;
        let responded = nodes - silent.len();
        let but = match silent.as_slice() {
            [] => String::new(),
            silent => format!("; {} did not respond", silent.join(" and ")),
        };
        match verdict {
            Verdict::Identical if *nodes == 1 => format!("The cluster has one node, at revision {revision}."),
            Verdict::Identical if silent.is_empty() => {
                format!("Identical: {nodes} nodes have the same digests at revision {revision}.")
            }
            Verdict::Identical => {
                format!("Identical among {responded} of {nodes} nodes, at revision {revision}{but}.")
            }
            Verdict::Different => {
                format!("NOT IDENTICAL: nodes at the same revision have different digests{but}.")
            }
            Verdict::DifferentRevisions => format!(
                "Inconclusive: the cluster is busy and the nodes responded at different revisions{but}. Run \
                 `sandkeeper cluster verify` to compare them at one revision."
            ),
            Verdict::Minority => format!(
                "Inconclusive: only {responded} of {nodes} nodes responded, which is not a majority{but}."
            ),
            Verdict::NoResponse => "No node responded.".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, revision: u64, digest: &str) -> (String, Option<Digests>) {
        (
            name.to_owned(),
            Some(Digests { revision, history: format!("h{digest}"), state: format!("s{digest}") }),
        )
    }

    fn silent(name: &str) -> (String, Option<Digests>) {
        (name.to_owned(), None)
    }

    #[test]
    fn digests_are_compared_at_one_revision_only() {
        let verdict = |nodes: &[(String, Option<Digests>)]| Comparison::new(nodes.to_vec()).verdict;
        assert_eq!(verdict(&[node("a", 7, "1"), node("b", 7, "1")]), Verdict::Identical);
        assert_eq!(verdict(&[node("a", 7, "1"), node("b", 8, "2")]), Verdict::DifferentRevisions);
        let differ = [node("a", 7, "1"), node("b", 8, "2"), node("c", 8, "3")];
        assert_eq!(verdict(&differ), Verdict::Different);
        assert_eq!(verdict(&[node("a", 7, "1"), node("b", 7, "1"), silent("c")]), Verdict::Identical);
        assert_eq!(verdict(&[node("a", 7, "1"), silent("b"), silent("c")]), Verdict::Minority);
        assert_eq!(verdict(&[node("a", 7, "1"), silent("b")]), Verdict::Minority, "half is no majority");
        assert_eq!(verdict(&[node("a", 7, "1"), node("b", 7, "2"), silent("c")]), Verdict::Different);
        assert_eq!(verdict(&[silent("a")]), Verdict::NoResponse);
    }

    #[test]
    fn the_summary_names_unresponsive_nodes() {
        let say = |nodes: &[(String, Option<Digests>)]| Comparison::new(nodes.to_vec()).sentence();
        assert_eq!(
            say(&[node("node-1", 7, "1"), node("node-2", 7, "1"), silent("node-3")]),
            "Identical among 2 of 3 nodes, at revision 7; node-3 did not respond."
        );
        assert_eq!(
            say(&[silent("node-3"), node("node-1", 7, "1"), silent("node-2")]),
            "Inconclusive: only 1 of 3 nodes responded, which is not a majority; node-2 and node-3 did not respond."
        );
        assert_eq!(say(&[node("node-1", 7, "1")]), "The cluster has one node, at revision 7.");
    }
}
