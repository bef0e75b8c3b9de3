//! The sending side of a session channel.

use std::sync::Arc;

use bytes::Bytes;
use russh::ChannelWriteHalf;
use russh::server::{Handle, Msg};
use tokio_util::sync::CancellationToken;

use super::signals;

/// The type of extended data that carries standard error (RFC 4254, section 5.2).
const STDERR: u32 = 1;

/// How a session has ended.
pub(super) enum Exit {
    Status(u32),
    /// A signal with this number killed the command.
    Signal(i32),
}

/// Writes to the client, and waits while the client does not read. Output for a closed connection is discarded.
#[derive(Clone)]
pub(in crate::ssh) struct Output {
    channel: Arc<ChannelWriteHalf<Msg>>,
    connection: Handle,
    is_terminal: bool,
    /// Cancelled when the client stops reading standard output.
    reader_gone: CancellationToken,
}

impl Output {
    pub(super) fn new(
        channel: ChannelWriteHalf<Msg>,
        connection: Handle,
        is_terminal: bool,
        reader_gone: CancellationToken,
    ) -> Self {
        Self { channel: Arc::new(channel), connection, is_terminal, reader_gone }
    }

    /// Whether the client has stopped reading a pipe. As with sshd, a terminal stays open.
    pub(super) fn is_pipe_broken(&self) -> bool {
        !self.is_terminal && self.reader_gone.is_cancelled()
    }

    /// Prints the gateway's own text to standard output.
    pub(in crate::ssh) async fn stdout(&self, text: &str) {
        self.write_stdout(self.encode(text)).await;
    }

    /// Prints the gateway's own text to standard error.
    pub(in crate::ssh) async fn stderr(&self, text: &str) {
        self.write_stderr(self.encode(text)).await;
    }

    /// A client that has requested a terminal has put its own into raw mode.
    fn encode(&self, text: &str) -> Bytes {
        if self.is_terminal { text.replace('\n', "\r\n") } else { text.to_owned() }.into()
    }

    /// Returns false if the connection has closed. Data that the client no longer reads is discarded, because its window
    /// may never open again.
    pub(super) async fn write_stdout(&self, data: Bytes) -> bool {
        let written = self.reader_gone.run_until_cancelled(self.channel.data_bytes(data)).await;
        written.is_none_or(|written| written.is_ok())
    }

    /// As [`Self::write_stdout`]. Both streams share the window, so as with sshd they end together.
    pub(super) async fn write_stderr(&self, data: Bytes) -> bool {
        let written =
            self.reader_gone.run_until_cancelled(self.channel.extended_data_bytes(STDERR, data)).await;
        written.is_none_or(|written| written.is_ok())
    }

    /// Reports the exit and closes the channel. The exit precedes the EOF, because a client may close on the EOF.
    pub(super) async fn finish(&self, exit: Exit) {
        match exit {
            Exit::Status(code) => _ = self.channel.exit_status(code).await,
            Exit::Signal(number) => {
                let id = self.channel.id();
                let name = signals::name(number);
                let _ =
                    self.connection.exit_signal_request(id, name, false, String::new(), String::new()).await;
            }
        }
        let _ = self.channel.eof().await;
        let _ = self.channel.close().await;
    }
}
