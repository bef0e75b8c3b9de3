//! The rules for showing untrusted text.

use crate::text::{MAX_ERROR_BYTES, error, escape, escape_line};

#[test]
fn control_characters_are_escaped() {
    assert_eq!(escape("a\tb\nc \u{fc} \u{5d0} \u{200d}"), "a\tb\nc \u{fc} \u{5d0} \u{200d}");
    assert_eq!(escape("\x1b[2Jgone\r\u{9b}1m"), r"\u{1b}[2Jgone\r\u{9b}1m");
    assert_eq!(escape_line("a\n\t\u{202e}b\u{2066}\u{2028}"), r"a\n\t\u{202e}b\u{2066}\u{2028}");
}

#[test]
fn errors_lose_their_secrets() {
    for (message, shown) in [
        ("no token `skt_0123456789-abcdefghij_Z`; retry", "no token `skt_[redacted]`; retry"),
        ("upload with skf_0123456789-abcdefghij_Z", "upload with skf_[redacted]"),
        ("bad URL s3://KEY:se/cr@et@bucket/a", "bad URL s3://[redacted]@bucket/a"),
        (
            "cannot read -----BEGIN EC PRIVATE KEY-----\nAAAA\n-----END EC PRIVATE KEY-----: no such file",
            "cannot read -----BEGIN EC PRIVATE KEY-----[redacted]-----END EC PRIVATE KEY-----: no such file",
        ),
        (
            r#"invalid type: string "A=b, expected c", expected a map"#,
            "invalid type: string [redacted], expected a map",
        ),
        (
            "invalid type: integer `1234`, expected a string",
            "invalid type: integer [redacted], expected a string",
        ),
    ] {
        assert_eq!(error(message), shown);
        assert_eq!(error(shown), shown);
    }
}

#[test]
fn errors_keep_what_is_no_secret() {
    for message in [
        "a token starts with skt_",
        "/tasks_of_the_last_twenty_five_days",
        "http://registry:5000/a@b and http://[::1]:80/a@b and docker://a:1@sha256:0",
        "invalid type: map, expected a string",
    ] {
        assert_eq!(error(message), message);
    }
}

#[test]
fn a_long_error_keeps_its_start_and_its_advice() {
    for filler in ["a", "\u{20ac}", "\x1b", "://", "skt_ "] {
        let shown = error(&format!("name: {}; use another", filler.repeat(100_000)));
        assert!(shown.len() <= MAX_ERROR_BYTES, "{filler}");
        assert!(shown.starts_with("name: ") && shown.ends_with("; use another"), "{shown}");
    }
}
