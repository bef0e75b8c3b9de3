//! Parses the address of a Git repository in `ADD`: `URL[?OPTIONS][#REF[:DIRECTORY]]`.

use percent_encoding::percent_decode_str;

use super::action::Git;
use crate::error::{Result, bail};
use crate::references::Repository;
use crate::syntax::parse_boolean;

pub(super) fn is_http(source: &str) -> bool {
    source.starts_with("http://") || source.starts_with("https://")
}

fn is_ssh(source: &str) -> bool {
    source.starts_with("ssh://") || (source.starts_with("git@") && source.contains(':'))
}

pub(super) fn is_repository(source: &str) -> bool {
    let path = source.split(['?', '#']).next().and_then(|url| url.splitn(4, '/').nth(3));
    let has_suffix = path.and_then(|path| path.strip_suffix(".git")).is_some();
    is_ssh(source) || source.starts_with("git://") || (is_http(source) && has_suffix)
}

/// `checksum` and `keep_git_dir` are the instruction's flags.
pub(super) fn parse(
    source: &str,
    mut checksum: Option<String>,
    mut keep_git_dir: Option<bool>,
) -> Result<Git> {
    if is_ssh(source) {
        bail!(
            "a build has no SSH agent; use the repository's HTTPS URL, with --secret id=GIT_AUTH_TOKEN.HOST"
        );
    }
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let (url, fragment) = source.split_once('#').unwrap_or((source, ""));
    let (url, query) = url.split_once('?').unwrap_or((url, ""));
    let (reference, directory) = fragment.split_once(':').unwrap_or((fragment, ""));
    let [mut reference, mut directory] =
        [reference, directory].map(|text| (!text.is_empty()).then(|| decode(text)));
    let mut submodules = true;
    let mut by_commit = false;
    for option in query.split_terminator('&') {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        let value = decode(value);
        let switch = || if value.is_empty() { Ok(true) } else { parse_boolean(name, &value) };
        let below = |prefix: &str| format!("{prefix}{}", value.trim_start_matches(prefix));
        match (name, &*value) {
            ("keep-git-dir", _) => set_once(&mut keep_git_dir, name, switch()?)?,
            ("submodules", _) => submodules = switch()?,
            ("fetch-by-commit", _) => by_commit = switch()?,
            (_, "") => bail!("the Git option {name:?} needs a value"),
            ("ref", _) => set_once(&mut reference, name, value.clone())?,
            ("branch", _) => set_once(&mut reference, name, below("refs/heads/"))?,
            ("tag", _) => set_once(&mut reference, name, below("refs/tags/"))?,
            ("subdir", _) => set_once(&mut directory, name, value.clone())?,
            ("checksum" | "commit", _) => set_once(&mut checksum, name, value.to_lowercase())?,
            // BuildKit applies it only to a build context.
            ("mtime", "commit" | "checkout") => {}
            _ => bail!("the Git option {option:?} is not supported"),
        }
    }
    if checksum.as_ref().is_some_and(|id| !id.bytes().all(|digit| digit.is_ascii_hexdigit())) {
        bail!("the checksum of a Git repository must be a commit's hash, or the start of one");
    }
    let reference = checksum.clone().filter(|_| by_commit).or(reference).unwrap_or_default();
    if reference.starts_with(['-', '+'])
        || reference.contains(|c: char| c.is_control() || " :*?[\\^~".contains(c))
    {
        bail!("{reference:?} is not the name of a branch, tag or commit");
    }
    let repository = Repository { url: url.to_owned(), reference, submodules };
    if by_commit && !repository.names_commit() {
        bail!("fetch-by-commit needs a commit's full hash as the checksum");
    }
    let directory = directory.unwrap_or_default();
    let keep_git_dir = keep_git_dir.unwrap_or(false);
    Ok(Git { repository, directory, checksum, keep_git_dir })
}

fn set_once<T: PartialEq>(slot: &mut Option<T>, name: &str, value: T) -> Result<()> {
    if slot.as_ref().is_some_and(|earlier| *earlier != value) {
        bail!("the Git option {name:?} contradicts another part of the instruction; remove one");
    }
    *slot = Some(value);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_git_addresses() {
        let samples = [
            "https://a.test/b.git#v%2d1:c/d",
            "git://a.test/b?branch=c&subdir=d&keep-git-dir&submodules=false",
            "https://a.test/b.git?ref=c&checksum=AB12&mtime=commit#c",
            "git://a.test/b?fetch-by-commit&commit=0123456789abcdef0123456789abcdef01234567",
        ];
        test_fuzz::fuzz_text!("Git addresses", samples, |text: &str| {
            let Ok(git) = parse(text, None, None) else { return false };
            let Repository { url, reference, .. } = git.repository;
            assert!(text.starts_with(&url) && !url.contains(['?', '#']));
            // Git must not read the reference as an option or a refspec.
            assert!(!reference.starts_with(['-', '+']) && !reference.contains([':', '*', '\n', '\0']));
            is_repository(text)
        });
    }
}
