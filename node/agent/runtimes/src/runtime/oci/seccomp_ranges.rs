//! Shortens a compiled seccomp filter without changing its results.
//!
//! libseccomp compares a call with each allowed number in turn. For every container, the kernel compiles that program and
//! then interprets it once for each number, which takes milliseconds. Most numbers are consecutive, and need only a range.

use std::collections::BTreeSet;

/// The bits of an opcode that hold its class.
const CLASS: u16 = 0x07;
/// The class of jumps, and the opcode of the unconditional one.
const JUMP: u16 = 0x05;
const JUMP_IF_EQUAL: u16 = 0x15;
const JUMP_IF_GREATER: u16 = 0x25;
const JUMP_IF_AT_LEAST: u16 = 0x35;

/// A classic BPF instruction.
#[derive(Clone, Copy)]
struct Instruction {
    code: u16,
    operand: u32,
    /// The positions at which the program continues if its condition is true, and if it is false.
    then: usize,
    otherwise: usize,
}

/// Replaces comparisons with consecutive numbers by a check of their range. `None`: the filter is malformed.
pub(super) fn merge(filter: &[u8]) -> Option<Vec<u8>> {
    let (words, []) = filter.as_chunks() else { return None };
    let program: Vec<_> = words.iter().zip(1..).map(|(word, next)| (decode(*word, next), next)).collect();
    let targets: BTreeSet<usize> = program
        .iter()
        .flat_map(|(own, next)| [own.then, own.otherwise].into_iter().filter(move |target| target != next))
        .collect();
    let runs = program.chunk_by(|(first, position), (second, _)| {
        [first.code, second.code] == [JUMP_IF_EQUAL; 2]
            && first.operand.checked_add(1) == Some(second.operand)
            && (first.then, first.otherwise) == (second.then, *position)
            && !targets.contains(position)
    });
    // Each instruction with its old position.
    let mut kept = Vec::new();
    for run in runs {
        let ((low, next), (high, _)) = (*run.first()?, *run.last()?);
        if run.len() == 1 {
            kept.push((next - 1, low));
        } else {
            let (inside, outside) = (high.then, high.otherwise);
            kept.push((
                next - 1,
                Instruction { code: JUMP_IF_AT_LEAST, then: next, otherwise: outside, ..low },
            ));
            kept.push((
                next,
                Instruction { code: JUMP_IF_GREATER, then: outside, otherwise: inside, ..high },
            ));
        }
    }
    let mut merged = Vec::new();
    for (&(_, Instruction { code, operand, then, otherwise }), next) in kept.iter().zip(1..) {
        let offset = |target| kept[next..].binary_search_by_key(&target, |(old, _)| *old).ok();
        let short = |target| u8::try_from(offset(target)?).ok();
        let (offsets, operand) = match code {
            JUMP => ([0; 2], u32::try_from(offset(then)?).ok()?),
            _ if code & CLASS == JUMP => ([short(then)?, short(otherwise)?], operand),
            _ => ([0; 2], operand),
        };
        merged.extend(code.to_ne_bytes().into_iter().chain(offsets).chain(operand.to_ne_bytes()));
    }
    Some(merged)
}

/// Reads a `struct sock_filter`. `next` is the position after it.
fn decode([first, second, then, otherwise, operand @ ..]: [u8; 8], next: usize) -> Instruction {
    let (code, operand) = (u16::from_ne_bytes([first, second]), u32::from_ne_bytes(operand));
    let offsets = if code == JUMP { [operand as usize; 2] } else { [then.into(), otherwise.into()] };
    let [then, otherwise] = offsets.map(|offset| next.saturating_add(offset));
    Instruction { code, operand, then, otherwise }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETURN: u16 = 0x06;

    fn assemble(program: impl IntoIterator<Item = (u16, u8, u8, u32)>) -> Vec<u8> {
        let words = program.into_iter().map(|(code, then, otherwise, operand)| {
            [&code.to_ne_bytes()[..], &[then, otherwise], &operand.to_ne_bytes()].concat()
        });
        words.flatten().collect()
    }

    fn run(filter: &[u8], number: u32) -> u32 {
        let operand = u32::from_ne_bytes(filter[4..8].try_into().unwrap());
        let branch = |holds| usize::from(if holds { filter[2] } else { filter[3] });
        let skipped = match u16::from_ne_bytes([filter[0], filter[1]]) {
            RETURN => return operand,
            JUMP => operand as usize,
            JUMP_IF_EQUAL => branch(number == operand),
            JUMP_IF_GREATER => branch(number > operand),
            JUMP_IF_AT_LEAST => branch(number >= operand),
            other => panic!("opcode {other}"),
        };
        run(&filter[8 * (1 + skipped)..], number)
    }

    #[test]
    fn random_filters_keep_their_results_and_shrink() {
        let mut seed = 1_u64;
        let mut below = |limit: u8| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            ((seed >> 33) % u64::from(limit)) as u8
        };
        let (mut before, mut after) = (0, 0);
        for _ in 0..2_000 {
            let jumps = (0..30).rev().zip(1..).map(|(left, number)| match below(30) {
                0 => (JUMP, 0, 0, below(left + 3).into()),
                1 => (JUMP_IF_GREATER, below(left + 3), 0, number),
                2 => (JUMP_IF_EQUAL, below(left + 3), 0, number),
                3 => (JUMP_IF_EQUAL, left + 1, below(left + 3), number),
                4 => (JUMP_IF_EQUAL, left + 1, 0, below(32).into()),
                _ => (JUMP_IF_EQUAL, left + 1, 0, number),
            });
            let filter = assemble(jumps.chain((0..3).map(|result| (RETURN, 0, 0, result))));
            let merged = merge(&filter).unwrap();
            for number in (0..33).chain([u32::MAX]) {
                assert_eq!(run(&merged, number), run(&filter, number), "call {number} of {filter:?}");
            }
            (before, after) = (before + filter.len(), after + merged.len());
        }
        assert!(after < before * 2 / 3, "{after} of {before} bytes");
    }

    #[test]
    fn a_malformed_filter_is_refused() {
        assert_eq!(merge(&[0; 9]), None);
        assert_eq!(merge(&assemble([(JUMP_IF_EQUAL, 1, 0, 0), (RETURN, 0, 0, 0)])), None);
    }
}
