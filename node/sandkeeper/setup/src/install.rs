//! Writes the program, the planned files and the stores' directories.

use std::fs::{self, DirBuilder, Permissions};
use std::io::Read as _;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown, fchown};
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};
use nix::sys::stat::{Mode, umask};
use nix::unistd::User;
use sandkeeper_agent::internal::apparmor;
use sandkeeper_agent_shim::small_program;
use sandkeeper_cli_base::output::note;
use sandkeeper_store::StoreUrl;
use sandkeeper_system::Replacement;
use tokio::process::Command;
use tokio::time::sleep;

use crate::choices::Choices;
use crate::facts::Facts;
use crate::layout::{LOCAL_BACKUPS, LOCAL_PROGRAM, LOCAL_STORE, RECORD, RUN, SITE_RECORD, STATE, STORE_ENV};
use crate::plan::{Action, File, Plan};
use crate::site::Site;
use crate::systemd;

/// Excludes other runs until the file is dropped. It waits, because the timer may have started one.
pub async fn lock() -> Result<fs::File> {
    // The services' users must be able to enter the directories that this process creates.
    umask(Mode::from_bits_truncate(0o022));
    let dir = DirBuilder::new().recursive(true).mode(0o700).create(RUN).and_then(|()| fs::File::open(RUN));
    let dir = dir.with_context(|| format!("cannot create {RUN}"))?;
    let began = Instant::now();
    while dir.try_lock().is_err() {
        ensure!(began.elapsed() < systemd::DEADLINE, "another `sandkeeper setup` is running; wait for it");
        sleep(systemd::POLL_INTERVAL).await;
    }
    Ok(dir)
}

/// Replaces a file atomically and durably.
pub fn write(path: &Path, contents: &[u8], mode: u32, group: Option<u32>) -> Result<()> {
    let dir = path.parent().unwrap_or(path);
    let replace = || {
        fs::create_dir_all(dir)?;
        let replacement = Replacement::begin(path)?;
        fchown(replacement.file(), None, group)?;
        replacement.file().set_permissions(Permissions::from_mode(mode))?;
        replacement.commit(contents)
    };
    replace().with_context(|| format!("cannot write {}", path.display()))
}

pub fn set_access(path: &Path, mode: u32, group: Option<u32>) -> std::io::Result<()> {
    chown(path, None, group)?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

pub fn user(name: &str) -> Result<User> {
    User::from_name(name)?.with_context(|| format!("the user {name} is missing"))
}

/// Saves the choices for later runs.
pub fn record(choices: &Choices) -> Result<()> {
    fs::create_dir_all(STATE).with_context(|| format!("cannot create {STATE}"))?;
    if choices.site != Site::default() || Path::new(SITE_RECORD).exists() {
        write(Path::new(SITE_RECORD), &serde_json::to_vec_pretty(&choices.site)?, 0o600, None)?;
    }
    write(Path::new(RECORD), &serde_json::to_vec_pretty(choices)?, 0o644, None)
}

/// A new directory for what setup takes out of use. Nothing deletes it.
pub fn new_archive(prefix: &str) -> Result<PathBuf> {
    let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace(':', "");
    let dir = Path::new(STATE).join(format!("{prefix}-{time}"));
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    created.with_context(|| format!("cannot create {}", dir.display()))?;
    Ok(dir)
}

/// Moves a file or directory into `archive`, if it exists. `mv` can cross file systems.
pub async fn set_aside(path: &Path, archive: &Path) -> Result<()> {
    let Ok(found) = path.metadata() else { return Ok(()) };
    let mut sources = vec![path.to_owned()];
    let mut target = archive.to_owned();
    // A mount point or a link to another disk stays in place.
    if found.is_dir()
        && path.parent().is_some_and(|parent| parent.metadata().is_ok_and(|it| it.dev() != found.dev()))
    {
        sources = fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
        sources.retain(|source| !source.ends_with("lost+found"));
        target.extend(path.file_name());
    }
    fs::create_dir_all(&target)?;
    for source in sources {
        // The copy of a large directory has no deadline.
        let moved = Command::new("mv").arg("--backup=numbered").arg(&source).arg(&target).status().await?;
        ensure!(moved.success(), "cannot move {} to {}", source.display(), target.display());
    }
    Ok(())
}

/// Writes a file if the plan says so.
pub fn file(file: &File) -> Result<()> {
    if file.action != Action::Write {
        return Ok(());
    }
    if file.path == STORE_ENV
        && let Ok(previous) = fs::read(STORE_ENV)
    {
        write(Path::new(&format!("{STORE_ENV}.previous")), &previous, 0o600, None)?;
    }
    write(Path::new(&file.path), file.text.as_bytes(), if file.is_secret() { 0o600 } else { 0o644 }, None)
}

/// Installs all that the services need, except for their credentials.
pub async fn services(choices: &Choices, facts: &Facts, plan: &Plan) -> Result<()> {
    if !facts.has_package {
        program(choices)?;
    }
    for planned in &plan.files {
        match planned.action {
            Action::Write => {
                note(format!("Writing {}", planned.path));
                planned.readers().into_iter().try_for_each(systemd::require_restart)?;
                file(planned)?;
            }
            Action::KeepEdited => note(format!("Keeping {}, which has been edited", planned.path)),
            Action::Unchanged => {}
        }
    }
    systemd::load().await?;
    for dir in choices.stores().iter().filter_map(StoreUrl::as_directory) {
        store_directory(dir).with_context(|| format!("cannot prepare the store {}", dir.display()))?;
    }
    Ok(())
}

fn program(choices: &Choices) -> Result<()> {
    let path = Path::new(LOCAL_PROGRAM);
    match small_program::find() {
        Ok(Some(mut file)) => {
            let mut supervisor = Vec::new();
            file.read_to_end(&mut supervisor).context("cannot read the supervisor")?;
            copy_program(choices, &supervisor, &path.with_file_name(small_program::NAME))?;
        }
        Ok(None) => {}
        Err(error) => note(format!("Not copying the supervisor: {error}")),
    }
    copy_program(choices, &fs::read("/proc/self/exe").context("cannot read this program")?, path)
}

fn copy_program(choices: &Choices, program: &[u8], path: &Path) -> Result<()> {
    if fs::read(path).is_ok_and(|installed| installed == program) {
        return Ok(set_access(path, 0o755, None)?);
    }
    note(format!("Installing {}", path.display()));
    choices.role.services().iter().copied().try_for_each(systemd::require_restart)?;
    write(path, program, 0o755, None)
}

/// `setup --apparmor`.
pub fn apparmor_profiles() -> Result<()> {
    if !apparmor::is_in_use() {
        note("This machine does not use AppArmor, so it needs no profile.");
        return Ok(());
    }
    ensure!(
        nix::unistd::geteuid().is_root(),
        "only root can install profiles; run `{}`",
        apparmor::install_command()
    );
    for path in apparmor::install().context("cannot install the AppArmor profiles")? {
        note(format!("Loaded {}", path.display()));
    }
    Ok(())
}

/// Gives a new or empty directory to the control node.
fn store_directory(dir: &Path) -> Result<()> {
    let uid = user("sandkeeper")?.uid.as_raw();
    fs::create_dir_all(dir)?;
    if fs::read_dir(dir)?.flatten().all(|entry| entry.file_name() == "lost+found") {
        chown(dir, Some(uid), None)?;
        set_access(dir, 0o700, None)?;
    }
    // An operator has copied this machine's own store from another machine.
    if [LOCAL_STORE, LOCAL_BACKUPS].iter().any(|own| dir == Path::new(own)) && dir.metadata()?.uid() != uid {
        let changed =
            std::process::Command::new("chown").args(["-R", "-h", "sandkeeper:"]).arg(dir).status()?;
        ensure!(changed.success(), "cannot give it to the user sandkeeper");
    }
    let found = dir.metadata()?;
    ensure!(
        found.uid() == uid || found.mode() & 0o022 != 0,
        "it belongs to the user ID {}, but sandkeeper has {uid}; that user must own it, with the same ID on all control nodes",
        found.uid()
    );
    Ok(())
}
