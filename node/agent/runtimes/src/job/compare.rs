//! Compares a case's output with the expected one, in constant memory.

use std::io::{self, BufRead};

use sandkeeper_proto::v1::Comparison;

/// A longer token is compared in parts, and is never a number.
const MAX_TOKEN: usize = 1_024;
/// How much of a token a message quotes.
const QUOTED: usize = 40;
/// Keeps a difference of exactly the tolerance acceptable, although neither number is exact in binary.
const ROUNDING: f64 = 1e-15;

/// Describes the first difference, if there is one.
pub(super) fn difference(
    comparison: Comparison,
    tolerance: Option<f64>,
    expected: &mut dyn BufRead,
    found: &mut dyn BufRead,
) -> io::Result<Option<String>> {
    match comparison {
        Comparison::Unspecified | Comparison::Tokens => by_tokens(tolerance, expected, found),
        Comparison::Exact | Comparison::Lines => by_lines(comparison == Comparison::Exact, expected, found),
    }
}

fn by_lines(
    is_exact: bool,
    expected: &mut dyn BufRead,
    found: &mut dyn BufRead,
) -> io::Result<Option<String>> {
    let mut line = 1_u64;
    loop {
        let pairs = expected.fill_buf()?.iter().zip(found.fill_buf()?);
        let same =
            pairs.take_while(|(a, b)| a == b).inspect(|(byte, _)| line += u64::from(**byte == b'\n')).count();
        expected.consume(same);
        found.consume(same);
        if same > 0 {
            continue;
        }
        // The texts differ here or have ended. Only white space may be left of both lines, or of both texts.
        let is_space = |byte: u8| !is_exact && byte.is_ascii_whitespace();
        let in_line = |byte: u8| byte != b'\n' && is_space(byte);
        let has_ended = match (skip(expected, in_line)?, skip(found, in_line)?) {
            (Some(b'\n'), Some(b'\n')) => continue,
            _ => skip(expected, is_space)?.is_none() && skip(found, is_space)?.is_none(),
        };
        return Ok((!has_ended).then(|| format!("line {line} differs")));
    }
}

fn by_tokens(
    tolerance: Option<f64>,
    expected: &mut dyn BufRead,
    found: &mut dyn BufRead,
) -> io::Result<Option<String>> {
    let (mut wanted, mut given, mut number) = (Vec::new(), Vec::new(), 0_u64);
    loop {
        let is_new = wanted.len() < MAX_TOKEN;
        number += u64::from(is_new);
        read_token(expected, &mut wanted)?;
        read_token(found, &mut given)?;
        if wanted != given
            && !(is_new && tolerance.is_some_and(|tolerance| are_close(&wanted, &given, tolerance)))
        {
            return Ok(Some(if is_new {
                format!("token {number}: expected {}, found {}", quote(&wanted), quote(&given))
            } else {
                format!("token {number} differs")
            }));
        }
        if is_new && wanted.is_empty() {
            return Ok(None);
        }
    }
}

/// Replaces `token` with the next one, or with its own next part.
fn read_token(text: &mut dyn BufRead, token: &mut Vec<u8>) -> io::Result<()> {
    if token.len() < MAX_TOKEN {
        skip(text, |byte| byte.is_ascii_whitespace())?;
    }
    token.clear();
    loop {
        let buffer = text.fill_buf()?;
        let part = &buffer[..buffer.len().min(MAX_TOKEN - token.len())];
        let end = part.iter().position(u8::is_ascii_whitespace);
        let length = end.unwrap_or(part.len());
        token.extend_from_slice(&part[..length]);
        text.consume(length);
        if end.is_some() || length == 0 {
            return Ok(());
        }
    }
}

/// Returns the first byte that is not skipped, without consuming it.
fn skip(text: &mut dyn BufRead, is_skipped: impl Fn(u8) -> bool) -> io::Result<Option<u8>> {
    loop {
        let buffer = text.fill_buf()?;
        let count = buffer.iter().position(|byte| !is_skipped(*byte)).unwrap_or(buffer.len());
        let next = buffer.get(count).copied();
        text.consume(count);
        if next.is_some() || count == 0 {
            return Ok(next);
        }
    }
}

fn are_close(expected: &[u8], found: &[u8], tolerance: f64) -> bool {
    let number = |token: &[u8]| {
        str::from_utf8(token)
            .ok()?
            .parse::<f64>()
            .ok()
            .filter(|number| number.is_finite() && token.len() < MAX_TOKEN)
    };
    number(expected).zip(number(found)).is_some_and(|(expected, found)| {
        (expected - found).abs() <= (tolerance + ROUNDING) * expected.abs().max(1.0)
    })
}

fn quote(token: &[u8]) -> String {
    if token.is_empty() {
        return "the end of the output".to_owned();
    }
    let more = if token.len() > QUOTED { "..." } else { "" };
    format!("{:?}{more}", String::from_utf8_lossy(&token[..token.len().min(QUOTED)]))
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;

    fn compare(
        comparison: Comparison,
        tolerance: Option<f64>,
        expected: &str,
        found: &str,
    ) -> Option<String> {
        let mut expected = BufReader::with_capacity(2, expected.as_bytes());
        difference(comparison, tolerance, &mut expected, &mut BufReader::with_capacity(3, found.as_bytes()))
            .unwrap()
    }

    #[test]
    fn each_comparison_agrees_with_its_definition_on_all_short_texts() {
        let text = |code: usize, length: usize| {
            (0..length).map(|at| ['a', ' ', '\n', '\r'][code >> (2 * at) & 3]).collect()
        };
        let texts: Vec<String> =
            (0..5).flat_map(|length| (0..1 << (2 * length)).map(move |code| text(code, length))).collect();
        let lines =
            |text: &str| text.trim_end().split('\n').map(str::trim_end).collect::<Vec<_>>().join("\n");
        for (a, b) in texts.iter().flat_map(|a| texts.iter().map(move |b| (a, b))) {
            let found = [Comparison::Exact, Comparison::Lines, Comparison::Tokens]
                .map(|by| compare(by, None, a, b).is_none());
            assert_eq!(
                found,
                [a == b, lines(a) == lines(b), a.split_whitespace().eq(b.split_whitespace())],
                "{a:?} {b:?}"
            );
        }
    }

    #[test]
    fn numbers_may_differ_by_the_tolerance() {
        let close = |expected, found| compare(Comparison::Tokens, Some(1e-3), expected, found).is_none();
        assert!(close("yes 0.1 2e6", "yes 0.101 2001000") && close("0", "-0.0") && close("nan", "nan"));
        for (expected, found) in
            [("0.1", "0.1011"), ("1", "nan"), ("inf", "1"), ("1", "1x"), ("0", ""), ("yes", "YES")]
        {
            assert!(!close(expected, found), "{expected} {found}");
        }
        assert_eq!(
            compare(Comparison::Tokens, None, "1 2", "1 2.0").unwrap(),
            r#"token 2: expected "2", found "2.0""#
        );
    }

    #[test]
    fn long_tokens_keep_their_boundaries() {
        let long = "7".repeat(MAX_TOKEN);
        let same = |a: &str, b: &str| {
            compare(Comparison::Tokens, Some(1.0), &format!("{long}{a}"), &format!("{long}{b}")).is_none()
        };
        assert!(same("", "\n") && same("1 2", "1\n2"));
        assert!(!same("1", " 1") && !same("1", "2") && !same(" a", " b"));
    }

    #[test]
    fn fuzz_comparisons() {
        let long = format!("{0} 1|{0}\n1", "7".repeat(MAX_TOKEN));
        test_fuzz::fuzz_text!(
            "comparisons",
            ["a 1.0\n\nb|a 1.0 \r\n\nb\n", "1e3|1000.1", &long],
            |text: &str| {
                let Some((a, b)) = text.split_once('|') else { return false };
                let [left, right] =
                    [a, b].map(|text| text.trim_ascii_end().split('\n').map(str::trim_ascii_end));
                let same_tokens = a.split_ascii_whitespace().eq(b.split_ascii_whitespace());
                for (by, same) in [
                    (Comparison::Exact, a == b),
                    (Comparison::Lines, left.eq(right)),
                    (Comparison::Tokens, same_tokens),
                ] {
                    let found = compare(by, None, a, b);
                    assert_eq!(found.is_none(), same, "{by:?} {text:?}");
                    assert_eq!(found, difference(by, None, &mut a.as_bytes(), &mut b.as_bytes()).unwrap());
                }
                assert!(compare(Comparison::Tokens, Some(1e-3), a, b).is_none() || !same_tokens, "{text:?}");
                true
            }
        );
    }
}
