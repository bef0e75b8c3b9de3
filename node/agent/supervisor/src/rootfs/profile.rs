//! The search path of a sandbox. This module does no I/O.
//!
//! The `/etc/profile` of Debian and Alpine replaces `PATH`, which hides the programs that an image adds with `ENV`. It then
//! runs the scripts in `/etc/profile.d`, where the runtimes add one that restores the sandbox's directories.

use super::home::VOLUME;

/// The search path, unless the image or the caller sets one.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The directory of the script.
pub const DIRECTORY: &str = "/etc/profile.d";
/// The script runs before the image's own ones, which may add to the path.
pub const SCRIPT: &str = "00-image-path.sh";

/// If the profile has dropped a directory of `wanted`, this puts them all first. Any other path keeps its order.
const RESTORE: &str = r#"
    IFS=:
    set -f
    lost=
    for dir in $wanted; do case ":$PATH:" in *":$dir:"*) ;; *) lost=1 ;; esac; done
    [ -n "$lost" ] || wanted=$PATH
    for dir in $PATH; do case ":$wanted:" in *":$dir:"*) ;; *) wanted=$wanted:$dir ;; esac; done
    printf %s "$wanted"
)
export PATH
"#;

/// The content of [`SCRIPT`] for a sandbox with this `PATH`, or `None` if the file can stay as it is. `read` returns a
/// file of the sandbox, or nothing if it is missing.
pub fn script(path: &str, read: impl Fn(&str) -> String) -> Option<String> {
    let old = read(&format!("{DIRECTORY}/{SCRIPT}"));
    // A disk or a committed image may have the script of another path.
    if old.is_empty() && (path == DEFAULT_PATH || read("/etc/profile").is_empty()) {
        return None;
    }
    let quoted = path.replace('\'', r"'\''");
    let heading = "# Keeps the sandbox's PATH in login shells. Sandkeeper writes this file at every start.";
    Some(format!("{heading}\nPATH=$(\n    wanted='{quoted}'{RESTORE}")).filter(|new| *new != old)
}

/// Appends to an image's `PATH` the home volume's counterpart of each directory in a home, because `pip install --user` and
/// others install there. They come last, so that every name that the image's path finds keeps its meaning.
pub fn with_home(path: &str) -> String {
    let mut directories: Vec<String> = path.split(':').map(str::to_owned).collect();
    for directory in path.split(':') {
        let in_home = directory.strip_prefix("/home/").and_then(|rest| Some(rest.split_once('/')?.1));
        let counterpart = in_home.or(directory.strip_prefix("/root/")).map(|rest| format!("{VOLUME}/{rest}"));
        let counterpart = counterpart.filter(|new| !directories.contains(new));
        directories.extend(counterpart);
    }
    directories.join(":")
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn has_profile(file: &str) -> String {
        if file == "/etc/profile" { "PATH=/bin".to_owned() } else { String::new() }
    }

    #[test]
    fn the_script_restores_only_a_path_that_has_lost_directories() {
        let after = |wanted: &str, found: &str| {
            let line = format!("{}echo \"$PATH$wanted$dir\"", script(wanted, has_profile).unwrap());
            let output = Command::new("/bin/sh").args(["-c", &line]).env("PATH", found).output().unwrap();
            String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
        };
        assert_eq!(after("/opt/tool:/bin", "/usr/games:/bin"), "/opt/tool:/bin:/usr/games");
        assert_eq!(after("/opt/tool:/bin", "/venv:/opt/tool:/bin"), "/venv:/opt/tool:/bin");
        assert_eq!(after("/it's $(here):/*", "/bin"), "/it's $(here):/*:/bin");
    }

    #[test]
    fn the_script_is_written_only_if_it_matters() {
        assert_eq!(script(DEFAULT_PATH, has_profile), None);
        assert_eq!(script("/opt", |_| String::new()), None);
        let old = script("/opt", has_profile).unwrap();
        assert_eq!(script("/opt", |_| old.clone()), None);
        assert!(script(DEFAULT_PATH, |_| old.clone()).unwrap().contains(DEFAULT_PATH));
    }

    #[test]
    fn directories_in_a_home_get_a_counterpart_at_the_end() {
        assert_eq!(with_home(DEFAULT_PATH), DEFAULT_PATH);
        let path = "/home/app/.local/bin:/root/.local/bin:/root/go/bin:/home/agent/bin:/home/app:/bin";
        assert_eq!(with_home(path), format!("{path}:/home/agent/.local/bin:/home/agent/go/bin"));
    }
}
