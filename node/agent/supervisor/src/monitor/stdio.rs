//! The monitor's side of a command's pipes or terminal.

mod modes;

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::OwnedFd;

use bytes::{Buf, Bytes};
use nix::fcntl::{FcntlArg, fcntl};
use nix::unistd::{Uid, fchown};
use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{Mode, OFlags, open};
use rustix::io::{Errno, ioctl_fionbio, read};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, ptsname, unlockpt};
use rustix::termios::{InputModes, OptionalActions, Winsize, tcgetattr, tcsetattr, tcsetwinsize};
use sandkeeper_proto::v1;

use super::tail::Stream;
use crate::message::STDIN_WINDOW;
use crate::{frame, system};

/// How much input may wait for the command. A caller that stays within its window is not blocked, unless its messages
/// are tiny.
const MAX_INPUT_BYTES: usize = 2 * STDIN_WINDOW;
/// What a message costs in the queue besides its data.
const MESSAGE_OVERHEAD: usize = 64;
/// The default capacity of a pipe.
const PIPE_BYTES: usize = 64 * 1024;
/// The most that a pipe can hold (`fs.pipe-max-size`).
pub(super) const MAX_PIPE_BYTES: usize = 1024 * 1024;
/// Ctrl-D, which ends the input of a terminal.
const END_OF_TRANSMISSION: Bytes = Bytes::from_static(b"\x04");

/// All streams of a command. The default has none.
#[derive(Default)]
pub(super) struct Stdio {
    pub(super) input: InputQueue,
    pub(super) outputs: Vec<OutputPipe>,
    terminal: Option<OwnedFd>,
}

/// Both ends of a command's streams.
pub(super) struct Ends {
    pub(super) monitor: Stdio,
    /// The command's standard input, output and error.
    pub(super) command: [OwnedFd; 3],
}

impl Stdio {
    /// Creates pipes. Without `stdin`, the command's input is empty.
    pub(super) fn pipes(stdin: bool) -> io::Result<Ends> {
        let mut ours = Self::default();
        let stdin = if stdin {
            let (reader, writer) = io::pipe()?;
            ours.input.pipe = Some(non_blocking(writer.into())?.into());
            reader.into()
        } else {
            system::null()?
        };
        let mut output = |stream| -> io::Result<OwnedFd> {
            let (reader, writer) = io::pipe()?;
            ours.outputs.push(OutputPipe::new(stream, non_blocking(reader.into())?));
            Ok(writer.into())
        };
        let theirs = [stdin, output(Stream::Stdout)?, output(Stream::Stderr)?];
        Ok(Ends { monitor: ours, command: theirs })
    }

    /// Opens a terminal that belongs to `owner`.
    pub(super) fn terminal(
        size: v1::TerminalSize,
        modes: &BTreeMap<u32, u32>,
        owner: Option<u32>,
    ) -> io::Result<Ends> {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let master = non_blocking(openpt(flags)?)?;
        unlockpt(&master)?;
        // gVisor lacks this ioctl.
        let slave = ioctl_tiocgptpeer(&master, flags).or_else(|_| {
            open(
                ptsname(&master, Vec::new())?,
                OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC,
                Mode::empty(),
            )
        })?;
        // Without this, the command can still use the terminal, but cannot open it by name.
        let _ = fchown(&slave, owner.map(Uid::from_raw), None);
        if let Ok(mut settings) = tcgetattr(&slave) {
            // Without this, Backspace erases only the last byte of a character.
            settings.input_modes |= InputModes::IUTF8;
            modes::apply(modes, &mut settings);
            let _ = tcsetattr(&slave, OptionalActions::Now, &settings);
        }
        let ours = Self {
            input: InputQueue { pipe: Some(master.try_clone()?.into()), ..InputQueue::default() },
            outputs: vec![OutputPipe::new(Stream::Stdout, master.try_clone()?)],
            terminal: Some(master),
        };
        ours.resize(size);
        Ok(Ends { monitor: ours, command: [slave.try_clone()?, slave.try_clone()?, slave] })
    }

    /// Lets the pipes take as much as possible at once. Node.js loses the rest of a write if the program then exits.
    pub(super) fn maximize_outputs(&mut self) {
        for pipe in &mut self.outputs {
            pipe.enlarged = fcntl(&pipe.fd, FcntlArg::F_SETPIPE_SZ(MAX_PIPE_BYTES as i32)).is_ok();
        }
    }

    /// Does nothing without a terminal.
    pub(super) fn resize(&self, size: v1::TerminalSize) {
        let clamp = |number| u16::try_from(number).unwrap_or(u16::MAX);
        if let Some(terminal) = &self.terminal {
            let size =
                Winsize { ws_row: clamp(size.rows), ws_col: clamp(size.columns), ws_xpixel: 0, ws_ypixel: 0 };
            let _ = tcsetwinsize(terminal, size);
        }
    }

    /// Makes further writes to standard output fail.
    pub(super) fn close_stdout(&mut self) {
        self.outputs.retain(|pipe| !matches!(pipe.stream, Stream::Stdout));
    }

    /// Closes an output that has ended. A terminal that nobody holds takes no input either.
    pub(super) fn close_output(&mut self, index: usize) {
        self.outputs.remove(index);
        if self.terminal.is_some() {
            self.input.close();
        }
    }

    /// Closes the input after the command's exit, and hangs up a terminal. Pipes stay open, because a background process
    /// that wrote to a closed one would die of SIGPIPE.
    pub(super) fn finish(&mut self) {
        self.input.close();
        if self.terminal.take().is_some() {
            self.outputs.clear();
        }
    }

    /// Ends the input after what is queued. A terminal stays open, so a later caller can type again.
    pub(super) fn end_input(&mut self) {
        if self.terminal.is_some() {
            self.input.push(END_OF_TRANSMISSION, None);
        } else {
            self.input.ended = true;
        }
    }
}

fn non_blocking(fd: OwnedFd) -> io::Result<OwnedFd> {
    ioctl_fionbio(&fd, true)?;
    Ok(fd)
}

/// Lets a busy pipe hold a whole frame. Idle ones stay small, because the kernel limits the pipe memory of each user.
fn enlarge(pipe: impl std::os::fd::AsFd) {
    let _ = fcntl(pipe, FcntlArg::F_SETPIPE_SZ(frame::MAX_DATA_BYTES as i32));
}

struct InputMessage {
    unwritten: Bytes,
    length: usize,
    /// The caller that gets the acknowledgement.
    caller: Option<u64>,
}

/// Input that waits for the command to read it.
#[derive(Default)]
pub(super) struct InputQueue {
    /// `None` if the command takes no input, or no more. Input is then acknowledged and discarded.
    pipe: Option<File>,
    messages: VecDeque<InputMessage>,
    bytes: usize,
    ended: bool,
    enlarged: bool,
}

impl InputQueue {
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= MAX_INPUT_BYTES
    }

    pub(super) fn push(&mut self, data: Bytes, caller: Option<u64>) {
        let length = data.len();
        self.bytes += length + MESSAGE_OVERHEAD;
        let unwritten = if self.ended { Bytes::new() } else { data };
        self.messages.push_back(InputMessage { unwritten, length, caller });
    }

    /// Discards all further input.
    pub(super) fn close(&mut self) {
        self.pipe = None;
    }

    pub(super) fn poll_fd(&self) -> Option<PollFd<'_>> {
        self.pipe.as_ref().filter(|_| !self.messages.is_empty()).map(|pipe| PollFd::new(pipe, PollFlags::OUT))
    }

    /// Writes what the command accepts. Calls `taken` with the caller and the length of each finished message.
    pub(super) fn flush(&mut self, mut taken: impl FnMut(u64, usize)) {
        while let Some(message) = self.messages.front_mut() {
            if let Some(pipe) = self.pipe.as_mut().filter(|_| !message.unwritten.is_empty()) {
                if self.bytes > PIPE_BYTES && !self.enlarged {
                    self.enlarged = true;
                    enlarge(&*pipe);
                }
                match pipe.write(&message.unwritten) {
                    Ok(count) => message.unwritten.advance(count),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                    Err(_) => self.pipe = None,
                }
                continue;
            }
            self.bytes -= message.length + MESSAGE_OVERHEAD;
            if let Some(caller) = message.caller {
                taken(caller, message.length);
            }
            self.messages.pop_front();
        }
        if self.ended {
            self.close();
        }
    }
}

/// A stream that the command writes to.
pub(super) struct OutputPipe {
    pub(super) stream: Stream,
    /// How much has been read since the command exited.
    pub(super) bytes_after_exit: usize,
    fd: OwnedFd,
    enlarged: bool,
}

impl OutputPipe {
    fn new(stream: Stream, fd: OwnedFd) -> Self {
        Self { stream, bytes_after_exit: 0, fd, enlarged: false }
    }

    pub(super) fn poll_fd(&self) -> PollFd<'_> {
        PollFd::new(&self.fd, PollFlags::IN)
    }

    /// Replaces the content of `buffer` with the available output. Returns false at the end of the stream.
    pub(super) fn read(&mut self, buffer: &mut Vec<u8>) -> bool {
        buffer.clear();
        match read(&self.fd, spare_capacity(buffer)) {
            Ok(count @ 1..) => {
                if count >= PIPE_BYTES && !self.enlarged {
                    self.enlarged = true;
                    enlarge(&self.fd);
                }
                true
            }
            Err(Errno::AGAIN | Errno::INTR) => true,
            // A terminal ends with EIO.
            Ok(0) | Err(_) => false,
        }
    }
}
