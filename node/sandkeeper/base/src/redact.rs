//! Keeps the errors of the command line short and free of secrets.

use sandkeeper_client::text::{self, MAX_ERROR_BYTES, REDACTED};

/// The longest error of several lines, such as a list of the problems in a file.
const MAX_BYTES: usize = 8 * MAX_ERROR_BYTES;
/// The flags whose values may be credentials.
const SECRET_FLAGS: [&str; 5] =
    ["--secret-env", "--env-from", "--egress-header", "--build-egress-header", "--allow-header"];

/// The words of this process's command line.
pub fn command_line() -> Vec<String> {
    std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect()
}

/// Prepares an error of the command `line` for printing.
pub fn error(message: &str, line: &[String]) -> String {
    let mut message = message.to_owned();
    for word in after_secret_flags(line) {
        message = match word.split_once('=') {
            Some((key, value)) if !value.is_empty() => message.replace(word, &format!("{key}={REDACTED}")),
            // The word may also be a sandbox's name, so it is hidden only where it is left over.
            _ => message.replace(&format!("argument '{word}'"), &format!("argument '{REDACTED}'")),
        };
    }
    let message = text::error_within(&message, MAX_BYTES);
    message.lines().map(|line| text::shorten(line, MAX_ERROR_BYTES)).collect::<Vec<_>>().join("\n")
}

/// The words between a flag for secrets and the next flag. A misplaced value is among them, as in `--secret-env A b`.
fn after_secret_flags(line: &[String]) -> impl Iterator<Item = &str> {
    let mut is_after_secret_flag = false;
    line.iter().filter_map(move |word| {
        if !word.starts_with('-') {
            return is_after_secret_flag.then_some(word.as_str());
        }
        is_after_secret_flag = SECRET_FLAGS.iter().any(|flag| word.starts_with(flag));
        word.split_once('=').filter(|_| is_after_secret_flag).map(|(_, value)| value)
    })
}
