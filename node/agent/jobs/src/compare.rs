//! Compares a case's output with the expected one, in constant memory.

use std::io::{self, BufRead};

use sandkeeper_proto::v1::{self, Comparison};

/// A longer token is compared in parts, and is never a number.
const MAX_TOKEN: usize = 1_024;
/// How much of a token a message quotes.
const QUOTED: usize = 40;
/// Keeps a difference of exactly the tolerance acceptable, although neither number is exact in binary.
const ROUNDING: f64 = 1e-15;

/// How the output of one case is compared.
#[derive(Clone, Copy, Default)]
pub(super) struct Rules {
    comparison: Comparison,
    ignores_case: bool,
    /// The white space between tokens must be the same too.
    compares_space: bool,
    /// Two numbers are equal if they are within either tolerance.
    absolute: Option<f64>,
    relative: Option<f64>,
}

impl Rules {
    pub(super) fn for_case(task: &v1::JobTask, case: &v1::JobCase) -> io::Result<Self> {
        let comparison = task.comparison();
        let mut flags = case.checker_args.iter();
        let mut rules = Self {
            comparison,
            ignores_case: task.ignore_case || comparison == Comparison::Icpc,
            compares_space: false,
            absolute: task.tolerance,
            relative: task.tolerance,
        };
        while let Some(flag) = flags.next() {
            let mut tolerance = || {
                let number =
                    flags.next().and_then(|word| word.parse::<f64>().ok()).filter(|number| *number >= 0.0);
                number
                    .map(Some)
                    .ok_or_else(|| io::Error::other(format!("the validator flag {flag} needs a number")))
            };
            match flag.as_str() {
                "case_sensitive" => rules.ignores_case = false,
                "space_change_sensitive" => rules.compares_space = true,
                "float_absolute_tolerance" => rules.absolute = tolerance()?,
                "float_relative_tolerance" => rules.relative = tolerance()?,
                "float_tolerance" => [rules.absolute, rules.relative] = [tolerance()?; 2],
                _ => return Err(io::Error::other(format!("the default validator has no flag {flag:?}"))),
            }
        }
        Ok(rules)
    }

    /// Describes the first difference, if there is one.
    pub(super) fn difference(
        self,
        expected: &mut dyn BufRead,
        found: &mut dyn BufRead,
    ) -> io::Result<Option<String>> {
        match self.comparison {
            Comparison::Unspecified | Comparison::Tokens | Comparison::Icpc => {
                by_tokens(self, expected, found)
            }
            Comparison::Exact | Comparison::Lines => by_lines(self, expected, found),
        }
    }

    /// ICPC's white space includes the vertical tab.
    fn is_space(self, byte: u8) -> bool {
        byte.is_ascii_whitespace() || (byte == 0x0b && self.comparison == Comparison::Icpc)
    }
}

fn by_lines(rules: Rules, expected: &mut dyn BufRead, found: &mut dyn BufRead) -> io::Result<Option<String>> {
    let mut line = 1_u64;
    let is_exact = rules.comparison == Comparison::Exact;
    loop {
        let pairs = expected.fill_buf()?.iter().zip(found.fill_buf()?);
        let same = pairs
            .take_while(|(a, b)| a == b || (rules.ignores_case && a.eq_ignore_ascii_case(b)))
            .inspect(|(byte, _)| line += u64::from(**byte == b'\n'))
            .count();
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
    rules: Rules,
    expected: &mut dyn BufRead,
    found: &mut dyn BufRead,
) -> io::Result<Option<String>> {
    let mut wanted = Vec::new();
    let mut given = Vec::new();
    let mut number = 0_u64;
    loop {
        let is_new = wanted.len() < MAX_TOKEN;
        number += u64::from(is_new);
        if is_new && rules.compares_space && !skip_same_space(rules, expected, found)? {
            return Ok(Some(format!("the white space before token {number} differs")));
        }
        read_token(rules, expected, &mut wanted)?;
        read_token(rules, found, &mut given)?;
        let are_same = wanted == given || (rules.ignores_case && wanted.eq_ignore_ascii_case(&given));
        if !(are_same || (is_new && are_close(&wanted, &given, rules))) {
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

/// Returns whether both texts continue with the same white space.
fn skip_same_space(rules: Rules, expected: &mut dyn BufRead, found: &mut dyn BufRead) -> io::Result<bool> {
    loop {
        let space = |text: &[u8]| text.first().copied().filter(|byte| rules.is_space(*byte));
        let wanted = space(expected.fill_buf()?);
        let given = space(found.fill_buf()?);
        if wanted.is_none() || wanted != given {
            return Ok(wanted == given);
        }
        expected.consume(1);
        found.consume(1);
    }
}

/// Replaces `token` with the next one, or with its own next part.
fn read_token(rules: Rules, text: &mut dyn BufRead, token: &mut Vec<u8>) -> io::Result<()> {
    if token.len() < MAX_TOKEN {
        skip(text, |byte| rules.is_space(byte))?;
    }
    token.clear();
    loop {
        let buffer = text.fill_buf()?;
        let part = &buffer[..buffer.len().min(MAX_TOKEN - token.len())];
        let end = part.iter().position(|byte| rules.is_space(*byte));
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

fn are_close(expected: &[u8], found: &[u8], rules: Rules) -> bool {
    let number = |token: &[u8]| {
        str::from_utf8(token)
            .ok()?
            .parse::<f64>()
            .ok()
            .filter(|number| number.is_finite() && token.len() < MAX_TOKEN)
    };
    number(expected).zip(number(found)).is_some_and(|(expected, found)| {
        let is_within =
            |scale: f64| move |tolerance| (expected - found).abs() <= (tolerance + ROUNDING) * scale;
        rules.absolute.is_some_and(is_within(1.0)) || rules.relative.is_some_and(is_within(expected.abs()))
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
        Rules { comparison, absolute: tolerance, relative: tolerance, ..Rules::default() }
            .difference(&mut expected, &mut BufReader::with_capacity(3, found.as_bytes()))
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
    fn icpc_flags_have_their_specified_meaning() {
        let task = v1::JobTask { comparison: Comparison::Icpc.into(), ..Default::default() };
        let rules = |flags: &str| {
            let checker_args = flags.split_whitespace().map(Into::into).collect();
            Rules::for_case(&task, &v1::JobCase { checker_args, ..Default::default() })
        };
        for (flags, expected, right, wrong) in [
            ("", "Yes 1", "YES\x0b1\n", "Yes 1.0"),
            ("case_sensitive", "Yes", " Yes", "YES"),
            ("space_change_sensitive float_tolerance 0", "a  1\n", "A  1.0\n", "a  1"),
            ("float_absolute_tolerance 0.1", "100", "100.09", "101"),
            ("float_relative_tolerance 0.1", "100 0.1", "109 0.1", "100 0.12"),
            ("float_tolerance 1E-1", "100 0.1", "109 0.19", "111 0.1"),
        ] {
            let differs = |found: &str| {
                rules(flags).unwrap().difference(&mut expected.as_bytes(), &mut found.as_bytes())
            };
            assert!(differs(right).unwrap().is_none() && differs(wrong).unwrap().is_some(), "{flags}");
        }
        assert!(rules("float_tolerance").is_err() && rules("other").is_err());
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
                    let rules = Rules { comparison: by, ..Rules::default() };
                    assert_eq!(found, rules.difference(&mut a.as_bytes(), &mut b.as_bytes()).unwrap());
                }
                assert!(compare(Comparison::Tokens, Some(1e-3), a, b).is_none() || !same_tokens, "{text:?}");
                true
            }
        );
    }
}
