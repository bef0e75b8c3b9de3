//! The AppArmor profiles in `deploy/apparmor`. Everything here blocks.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, thread};

use sandkeeper_redaction::shell_word;
use sandkeeper_system::programs;

use crate::files;

const DIRECTORY: &str = "/etc/apparmor.d";
const CONTAINER: &str = "sandkeeper-container";
const CONTAINER_PROFILE: &str = include_str!("../apparmor/sandkeeper-container");
const USERNS: &str = "sandkeeper-userns";
const USERNS_PROFILE: &str = include_str!("../apparmor/sandkeeper-userns");
/// The program that [`USERNS_PROFILE`] names.
const PACKAGED_PROGRAM: &str = "/usr/bin/sandkeeper";
const PARSER: &str = "apparmor_parser";

/// Whether this host uses AppArmor. A kernel may have it while nothing can load a profile.
pub fn is_in_use() -> bool {
    fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(|value| value.starts_with(b"Y"))
        && programs::find(PARSER).is_some()
}

/// Gives the profile of containers to the programs that this thread and its children execute. Returns whether the host has it.
pub fn use_container_profile() -> bool {
    let attribute = fs::File::options().write(true).open("/proc/thread-self/attr/apparmor/exec");
    attribute.and_then(|mut file| file.write_all(format!("exec {CONTAINER}").as_bytes())).is_ok()
}

/// Whether the host's profiles would confine the programs in a container.
pub fn lacks_container_profile() -> bool {
    is_in_use() && !has_container_profile()
}

/// Whether the profile of containers is loaded.
pub fn has_container_profile() -> bool {
    // Only root may list the profiles.
    thread::spawn(use_container_profile).join().unwrap_or_default()
}

/// Loads the profile of containers until the next boot. Needs root.
pub fn load_container_profile() -> io::Result<()> {
    load(CONTAINER_PROFILE)
}

/// The command that runs [`install`] for this program.
pub fn install_command() -> String {
    let program = env::current_exe().unwrap_or_else(|_| "sandkeeper".into());
    format!("sudo {} setup --apparmor", shell_word(&program.to_string_lossy()))
}

/// Installs and loads the profiles that this program needs without root, and returns their files. Needs root.
pub fn install() -> io::Result<Vec<PathBuf>> {
    let mut installed = vec![install_one(CONTAINER, CONTAINER_PROFILE)?];
    // If two profiles named this program, neither would apply.
    let has_profile = fs::read_to_string("/proc/self/attr/apparmor/current")?.starts_with("sandkeeper");
    if Path::new(DIRECTORY).join("abi/4.0").exists() && !has_profile {
        let program = env::current_exe()?;
        let is_literal = |path: &&str| !path.contains(|c: char| c.is_control() || "\"\\*?[]{}^".contains(c));
        let path = program.to_str().filter(is_literal).ok_or_else(|| {
            io::Error::other(format!("a profile cannot name {}; move it to a plain path", program.display()))
        })?;
        let name = format!("{USERNS}-{:08x}", crc32fast::hash(path.as_bytes()));
        let profile = USERNS_PROFILE.replace(USERNS, &name).replace(PACKAGED_PROGRAM, path);
        installed.push(install_one(&name, &profile)?);
    }
    Ok(installed)
}

/// Keeps an existing file, which may be the package's or have been edited.
fn install_one(name: &str, profile: &str) -> io::Result<PathBuf> {
    let path = Path::new(DIRECTORY).join(name);
    if path.exists() {
        load(&fs::read_to_string(&path)?)?;
    } else {
        load(profile)?;
        files::write_for_all(&path, profile).map_err(|fault| fault.source)?;
    }
    Ok(path)
}

fn load(profile: &str) -> io::Result<()> {
    let mut command = Command::new(programs::find(PARSER).unwrap_or_else(|| PARSER.into()));
    command.args(["--replace", "--skip-cache"]);
    let mut parser = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let written = parser.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(profile.as_bytes()));
    let output = parser.wait_with_output()?;
    if output.status.success() {
        return written;
    }
    Err(io::Error::other(format!("{PARSER}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}
