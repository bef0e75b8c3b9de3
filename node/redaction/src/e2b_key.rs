//! E2B's spelling of a token, which redaction must recognize too.

/// How every token in E2B's spelling begins: `e2b_`, and `skt_` in hexadecimal.
pub const E2B_KEY_PREFIX: &str = "e2b_736b745f";

/// Spells a token as `e2b_` and hexadecimal digits, which is the only form that E2B's older SDKs accept.
pub fn to_e2b_key(token: &str) -> String {
    let digits = token.bytes().flat_map(|byte| [byte >> 4, byte & 0xf]);
    "e2b_".chars().chain(digits.filter_map(|digit| char::from_digit(digit.into(), 16))).collect()
}

/// The inverse of [`to_e2b_key`]. `None`: the text is not a token in that spelling.
pub fn from_e2b_key(key: &str) -> Option<String> {
    let digits = key.strip_prefix("e2b_").filter(|_| key.starts_with(E2B_KEY_PREFIX))?;
    let digit = |byte: Option<&u8>| char::from(*byte?).to_digit(16);
    let byte = |pair: &[u8]| char::from_u32(digit(pair.first())? << 4 | digit(pair.get(1))?);
    digits.as_bytes().chunks(2).map(byte).collect()
}
