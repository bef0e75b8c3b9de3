//! Judges the digests of several nodes at one revision. Pure.

use sandkeeper_control_log::raft_types::NodeId;

use crate::history::Digests;

/// The digests of another voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoterDigests {
    /// The voter.
    pub node: NodeId,
    /// Its digests at the requested revision.
    pub digests: Digests,
}

/// How a node's digests compare with the voters'.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A majority has the same digests.
    Confirmed,
    /// A majority agrees on other digests: this node has diverged.
    Outvoted(Digests),
    /// Too few voters responded, or they disagree.
    Open,
}

/// Judges a node's digests. `votes` is whether the node is a voter, `voters` is the total number of voters,
/// and `responses` has one entry for each other voter that responded.
///
/// A silent voter counts for neither side, and the majority is that of all voters, so a node never stops
/// because others are unreachable. Digests of another revision are ignored.
pub fn judge(own: Digests, votes: bool, responses: &[VoterDigests], voters: usize) -> Verdict {
    let majority = voters / 2 + 1;
    let count = |digests: Digests| responses.iter().filter(|response| response.digests == digests).count();
    if count(own) + usize::from(votes) >= majority {
        return Verdict::Confirmed;
    }
    let mut against = dissenters(own, responses).map(|response| response.digests);
    against.find(|digests| count(*digests) >= majority).map_or(Verdict::Open, Verdict::Outvoted)
}

/// The voters that have different digests at the same revision.
pub fn dissenters(own: Digests, responses: &[VoterDigests]) -> impl Iterator<Item = VoterDigests> {
    let differs =
        move |response: &&VoterDigests| response.digests.revision == own.revision && response.digests != own;
    responses.iter().filter(differs).copied()
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::Digest;

    use super::*;

    /// Digests at revision 7, identified by a letter.
    fn digests(letter: char) -> Digests {
        let digest = Digest([letter as u8; 32]);
        Digests { revision: 7, history: Digest([1; 32]), state: digest }
    }

    /// Each letter is one response. This node has `a`.
    fn verdict(votes: bool, responses: &str, voters: usize) -> Verdict {
        judge(digests('a'), votes, &answers_of(responses), voters)
    }

    fn answers_of(letters: &str) -> Vec<VoterDigests> {
        let response = |(node, letter)| VoterDigests { node, digests: digests(letter) };
        (1..).zip(letters.chars()).map(response).collect()
    }

    #[test]
    fn the_majority_of_all_voters_decides() {
        let outvoted = Verdict::Outvoted(digests('b'));
        let table = [
            // (voters, answers of the others, verdict)
            (1, "", Verdict::Confirmed),
            (2, "", Verdict::Open),
            (2, "a", Verdict::Confirmed),
            (2, "b", Verdict::Open),
            (3, "", Verdict::Open),
            (3, "a", Verdict::Confirmed),
            (3, "aa", Verdict::Confirmed),
            (3, "ab", Verdict::Confirmed),
            (3, "b", Verdict::Open),
            (3, "bb", outvoted),
            (3, "bc", Verdict::Open),
            (4, "ab", Verdict::Open),
            (4, "bb", Verdict::Open),
            (4, "bbb", outvoted),
            (4, "abb", Verdict::Open),
            (5, "aa", Verdict::Confirmed),
            (5, "bb", Verdict::Open),
            (5, "bbb", outvoted),
            (5, "abbb", outvoted),
            (5, "aabb", Verdict::Confirmed),
            (5, "bbcc", Verdict::Open),
            (5, "cbbb", outvoted),
        ];
        for (voters, responses, expected) in table {
            assert_eq!(
                verdict(true, responses, voters),
                expected,
                "{voters} voters, the others say {responses:?}"
            );
        }
    }

    #[test]
    fn a_learner_is_judged_but_does_not_count() {
        let outvoted = Verdict::Outvoted(digests('b'));
        let table = [
            (1, "", Verdict::Open),
            (1, "a", Verdict::Confirmed),
            (1, "b", outvoted),
            (3, "a", Verdict::Open),
            (3, "aab", Verdict::Confirmed),
            (3, "abb", outvoted),
        ];
        for (voters, responses, expected) in table {
            assert_eq!(verdict(false, responses, voters), expected, "{voters} voters say {responses:?}");
        }
    }

    #[test]
    fn either_digest_makes_a_difference() {
        let other_history = Digests { history: Digest([9; 32]), ..digests('a') };
        let responses = [1, 2].map(|node| VoterDigests { node, digests: other_history });
        assert_eq!(judge(digests('a'), true, &responses, 3), Verdict::Outvoted(other_history));
        assert_eq!(dissenters(digests('a'), &responses).count(), 2);
    }

    #[test]
    fn digests_of_another_revision_are_ignored() {
        let late = |node, letter| VoterDigests { node, digests: Digests { revision: 8, ..digests(letter) } };
        let responses = [late(1, 'b'), late(2, 'b')];
        assert_eq!(judge(digests('a'), true, &responses, 3), Verdict::Open);
        assert_eq!(dissenters(digests('a'), &responses).count(), 0);
        assert_eq!(judge(digests('a'), true, &[late(1, 'a')], 3), Verdict::Open);
    }

    #[test]
    fn dissenters_are_named() {
        let responses = answers_of("abac");
        let nodes: Vec<_> = dissenters(digests('a'), &responses).map(|response| response.node).collect();
        assert_eq!(nodes, [2, 4]);
    }
}
