//! Terminals. CRIU makes one the controlling terminal only of its session's leader, so no other process could open
//! `/dev/tty` again or control jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use prost::Message;

use super::entries::{Entries, FILES, FileEntry};
use super::member::{DEV_TTY, Member};
use super::obstacle::Obstacle;
use super::tree::Task;

/// CRIU's `tty_info_entry`: one side of a terminal.
#[derive(Message)]
struct Terminal {
    #[prost(uint32, tag = "1")]
    id: u32,
    #[prost(uint32, tag = "6")]
    session: u32,
    /// The process group in the foreground.
    #[prost(uint32, tag = "7")]
    foreground: u32,
    #[prost(uint64, tag = "8")]
    device: u64,
}

/// CRIU's `tty_file_entry`.
#[derive(Message)]
struct OpenTerminal {
    /// The [`Terminal::id`]. For `/dev/pts/N`, it is twice N.
    #[prost(uint32, required, tag = "2")]
    terminal: u32,
    /// The [`FileEntry`] with its path.
    #[prost(uint32, tag = "6")]
    path: u32,
}

/// CRIU's `task_kobj_ids_entry`.
#[derive(Message)]
struct KernelObjects {
    #[prost(uint32, tag = "2")]
    descriptor_table: u32,
}

/// CRIU's `fdinfo_entry`.
#[derive(Message)]
struct DescriptorEntry {
    #[prost(uint32, tag = "1")]
    file: u32,
    #[prost(uint32, tag = "4")]
    number: u32,
}

/// Declares `/dev/tty` external, because CRIU would refuse it.
pub(super) fn options(members: &[Member]) -> BTreeSet<String> {
    let all = members.iter().flat_map(|member| &member.dev_ttys);
    all.map(|open| format!("--external=tty[{DEV_TTY:x}:{:x}]", open.file.dev())).collect()
}

pub(super) fn adjust(dir: &Path, members: &[Member], tasks: &mut [Task]) -> io::Result<()> {
    let mut entries = Entries::read(dir, "tty-info.img")?;
    let mut terminals: Vec<Terminal> = entries.decode()?;
    if let Some(index) = terminals.iter().position(|terminal| terminal.device == DEV_TTY) {
        entries.messages.remove(index);
        replace_dev_tty(dir, members, terminals.remove(index).id)?;
    }
    let mut taken = BTreeSet::new();
    for shell in members.iter().filter(|member| member.needs_terminal()) {
        // A subshell inherits the ignored signals, but leads no group.
        let Some(&task) = tasks.iter().find(|task| task.pid == shell.pid && task.group == shell.pid) else {
            continue;
        };
        if !taken.insert(shell.terminal) || !make_leader(task, tasks, &mut terminals) {
            return Err(Obstacle::Terminal { process: shell.to_string() }.into());
        }
    }
    for (index, terminal) in terminals.iter_mut().enumerate() {
        // The foreground job may have just exited.
        if !tasks.iter().any(|task| task.group == terminal.foreground) {
            terminal.foreground = terminal.session;
        }
        entries.update(index, terminal);
    }
    entries.write()
}

/// Moves a shell, its jobs and its terminal into a session that it leads. Returns false if it is in the background.
fn make_leader(shell: Task, tasks: &mut [Task], terminals: &mut [Terminal]) -> bool {
    if shell.session == shell.pid {
        return true;
    }
    let mut family = BTreeSet::from([shell.pid]);
    let mut groups = BTreeSet::from([shell.group]);
    for task in tasks.iter().filter(|task| task.session == shell.session) {
        if family.contains(&task.parent) {
            family.insert(task.pid);
            groups.insert(task.group);
        }
    }
    for task in tasks.iter_mut().filter(|task| groups.contains(&task.group)) {
        task.session = shell.pid;
    }
    for terminal in terminals.iter_mut().filter(|terminal| terminal.session == shell.session) {
        if !groups.contains(&terminal.foreground) {
            return false;
        }
        terminal.session = shell.pid;
    }
    !groups.contains(&shell.session)
}

/// Lets each open `/dev/tty`, which has the id `external`, refer to the terminal in `/dev/pts` that it stands for.
fn replace_dev_tty(dir: &Path, members: &[Member], external: u32) -> io::Result<()> {
    let holders = holders(dir, members)?;
    let mut entries = Entries::read(dir, FILES)?;
    let files: Vec<FileEntry> = entries.decode()?;
    let mut by_terminal = BTreeMap::new();
    for encoded in files.iter().filter_map(|file| file.terminal.as_deref()) {
        let open = OpenTerminal::decode(encoded)?;
        by_terminal.insert(open.terminal, open);
    }
    for (mut file, message) in files.into_iter().zip(&mut entries.messages) {
        let Some(encoded) = &mut file.terminal else { continue };
        if OpenTerminal::decode(encoded.as_slice())?.terminal == external {
            let holder = holders
                .get(&file.id)
                .ok_or_else(|| io::Error::other("an unknown process has /dev/tty open"))?;
            let real = holder.terminal.and_then(|number| by_terminal.get(&(2 * number)));
            encoded.extend(
                real.ok_or_else(|| Obstacle::Terminal { process: holder.to_string() })?.encode_to_vec(),
            );
            *message = file.encode_to_vec();
        }
    }
    entries.write()
}

/// The processes that have `/dev/tty` open, by the id of its [`FileEntry`].
fn holders<'a>(dir: &Path, members: &'a [Member]) -> io::Result<BTreeMap<u32, &'a Member>> {
    let mut holders = BTreeMap::new();
    for member in members.iter().filter(|member| !member.dev_ttys.is_empty()) {
        let objects: Vec<KernelObjects> = Entries::read(dir, &format!("ids-{}.img", member.pid))?.decode()?;
        let table = objects.first().ok_or(ErrorKind::InvalidData)?.descriptor_table;
        let numbers: BTreeSet<_> = member.dev_ttys.iter().map(|open| open.number).collect();
        for entry in Entries::read(dir, &format!("fdinfo-{table}.img"))?.decode::<DescriptorEntry>()? {
            if numbers.contains(&entry.number) {
                holders.entry(entry.file).or_insert(member);
            }
        }
    }
    Ok(holders)
}
