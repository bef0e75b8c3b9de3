//! `sandkeeper cp`.

use std::io::{self, BufWriter, Read, Write};
use std::path::{self, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use clap::Args;
use sandkeeper_archive::{Owner, PackOptions, Place, UnpackOptions, pack_with, top_level_name, unpack_with};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::interrupt::Interrupt;
use sandkeeper_cli_base::output::{ByteCount, Pipe, with_bar};
use sandkeeper_client::{Bytes, Exec, ExecEvent, ExecOutput, ExecTask, v1};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::sandbox_path::SandboxPath;
use crate::target;

/// The size of a stream's chunks, in bytes.
const CHUNK_BYTES: usize = 256 * 1024;
/// The most chunks buffered between the network and the disk.
const BUFFERED_CHUNKS: usize = 16;
/// The most bytes of the sandbox's error message that are kept.
const MAX_ERROR_BYTES: usize = 16 * 1024;

/// Copy files to or from a running sandbox
///
/// Directories are copied recursively. If the destination is an existing directory, the copy is placed inside it;
/// otherwise the copy gets the destination's name. Relative paths in a sandbox are resolved from the directory where
/// its command started. Timestamps and permissions are preserved, and links are copied as links. Files that are copied
/// into a sandbox belong to its user. A copy that fails leaves the destination unchanged. The sandbox does not need tar.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper cp app.toml web:/etc/app.toml\n  \
    sandkeeper cp web:/var/log .\n  \
    sandkeeper cp site/. web:/srv                 # the contents of site, not the directory\n  \
    sandkeeper cp --user root nginx.conf web:/etc/nginx/\n  \
    tar c src | sandkeeper cp - web:/build        # a tar stream, into an existing directory\n  \
    sandkeeper cp web:/build/out - | tar tv")]
pub struct CpArgs {
    /// PATH or NAME:PATH to copy from, or - to read a tar stream from standard input
    source: String,
    /// PATH or NAME:PATH to copy to, or - to write a tar stream to standard output
    destination: String,
    /// Give copied-in files to USER, UID or UID:GID, or read copied-out files as that user; containers only
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// Keep the numeric owner and group of each file
    #[arg(short, long, conflicts_with = "user")]
    archive: bool,
    /// Copy a file that changes meanwhile as it was read, instead of failing
    #[arg(long)]
    allow_changes: bool,
}

/// One end of a copy.
#[derive(Debug, PartialEq, Eq)]
enum End {
    Local(PathBuf),
    /// Standard input or output.
    Stream,
    Sandbox {
        name: String,
        path: String,
    },
}

fn end(text: &str) -> End {
    // On Windows, `C:\a` and `.\a:b` are local too.
    let is_local =
        |found: &SandboxPath| Path::new(text).is_absolute() || found.name.contains(path::is_separator);
    match SandboxPath::split(text).filter(|found| !is_local(found)) {
        Some(SandboxPath { name, path }) => End::Sandbox { name, path },
        None if text == "-" => End::Stream,
        None => End::Local(text.into()),
    }
}

/// How to extract what a sandbox sends for `path`. The sandbox may not add other names to the destination, follow links
/// there, or create setuid files.
fn local_options(path: &str, keep_owners: bool) -> UnpackOptions {
    let mut options = UnpackOptions::default();
    // Only the sandbox knows the name of its home.
    options.only =
        top_level_name(Path::new(path)).filter(|_| Path::new(path) != Path::new("~")).map(Into::into);
    options.owner = if keep_owners { Owner::Recorded } else { Owner::Current };
    options.refuse_case_collisions = true;
    options
}

/// Runs the copy.
pub async fn run(args: CpArgs, context: &Context) -> Result<(), CliError> {
    let what = format!("copying {} to {}", args.source, args.destination);
    let copied = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&copied);
    let progress = || ByteCount { done: copied.load(Ordering::Relaxed), total: 0 };
    let start = async |name: String, task| {
        Ok::<_, CliError>(context.client.exec(target::named(&name, context).await?, task).await?)
    };
    let user = args.user.unwrap_or_default();
    let keep_owners = args.archive;
    match (end(&args.source), end(&args.destination)) {
        (End::Sandbox { name, path }, to @ (End::Local(_) | End::Stream)) => {
            let options = local_options(&path, keep_owners);
            let exec = start(name, ExecTask::ReadFiles(v1::ReadFiles { path, user, allow_changes: args.allow_changes })).await?;
            with_bar(&what, progress, receive(exec, to, options, counted)).await
        }
        (from @ (End::Local(_) | End::Stream), End::Sandbox { name, path }) => {
            let into_directory = from == End::Stream;
            let task = v1::WriteFiles { path, into_directory, user, keep_owners };
            let exec = start(name, ExecTask::WriteFiles(task)).await?;
            let mut options = PackOptions::default();
            options.allow_changes = args.allow_changes;
            with_bar(&what, progress, send(exec, from, options, counted)).await
        }
        (End::Sandbox { .. }, End::Sandbox { .. }) => Err(CliError::Usage(
            "cannot copy between two sandboxes directly; use a pipe: `sandkeeper cp a:PATH - | sandkeeper cp - b:PATH`"
                .to_owned(),
        )),
        _ => Err(CliError::Usage("the source or the destination must be in a sandbox; write it as NAME:PATH".to_owned())),
    }
}

/// Copies into the sandbox.
async fn send(exec: Exec, from: End, options: PackOptions, copied: Arc<AtomicU64>) -> Result<(), CliError> {
    let (input, output) = exec.split();
    let (sender, mut chunks) = mpsc::channel::<Bytes>(BUFFERED_CHUNKS);
    let packing = spawn_blocking(move || -> anyhow::Result<()> {
        let mut stream = BufWriter::with_capacity(CHUNK_BYTES, ChannelWriter(sender));
        match from {
            End::Local(path) => pack_with(&path, &mut stream, &options)?,
            _ => drop(io::copy(&mut io::stdin().lock(), &mut stream)?),
        }
        Ok(stream.flush()?)
    });
    let sending = async {
        while let Some(chunk) = chunks.recv().await {
            copied.fetch_add(chunk.len() as u64, Ordering::Relaxed);
            if !input.write(chunk).await {
                // The sandbox side has exited, and its output gives the reason.
                std::future::pending().await
            }
        }
        match packing.await.map_err(anyhow::Error::from).flatten() {
            // Close the input only on success, so that a partial copy does not look complete.
            Ok(()) => input.end().await,
            Err(error) => return error,
        };
        std::future::pending().await
    };
    tokio::select! {
        ended = wait_for_exit(output) => ended,
        error = sending => Err(error.into()),
    }
}

/// Waits for the end of a copy that has no output.
async fn wait_for_exit(mut output: ExecOutput) -> Result<(), CliError> {
    let mut stderr = Vec::new();
    loop {
        match output.next().await? {
            ExecEvent::Stdout(_) => {}
            ExecEvent::Stderr(bytes) => keep_error(&mut stderr, &bytes),
            ExecEvent::Exited(code) => return exit_result(code, &stderr),
        }
    }
}

fn keep_error(stderr: &mut Vec<u8>, bytes: &[u8]) {
    stderr.extend(bytes.iter().take(MAX_ERROR_BYTES - stderr.len()));
}

fn exit_result(code: i32, stderr: &[u8]) -> Result<(), CliError> {
    let stderr = String::from_utf8_lossy(stderr);
    match (code, stderr.trim()) {
        (0, _) => Ok(()),
        (code, "") => Err(anyhow::anyhow!("the copy failed in the sandbox with exit code {code}").into()),
        (_, stderr) => Err(anyhow::anyhow!("in the sandbox: {stderr}").into()),
    }
}

/// Copies out of the sandbox.
async fn receive(
    exec: Exec,
    to: End,
    options: UnpackOptions,
    copied: Arc<AtomicU64>,
) -> Result<(), CliError> {
    let (_, output) = exec.split();
    let End::Local(path) = to else { return write_to_stdout(output, copied).await };
    let (sender, chunks) = mpsc::channel(BUFFERED_CHUNKS);
    let unpacking = spawn_blocking(move || {
        unpack_with(ChannelReader { chunks, rest: Bytes::new() }, Place::At(&path), &options)
    });
    let received = Interrupt::listen()?.unless(feed_unpacker(output, &sender, &copied)).await;
    if let Err(error) = &received {
        // Fail the unpacker, so that a partial copy does not look complete.
        let _ = sender.send(Err(io::Error::other(format!("{error:?}")))).await;
    }
    drop(sender);
    let unpacked = unpacking.await.map_err(anyhow::Error::from)?;
    received?;
    Ok(unpacked.map_err(anyhow::Error::from)?)
}

/// Forwards the stream to the unpacker until either side stops.
async fn feed_unpacker(
    mut output: ExecOutput,
    sender: &mpsc::Sender<io::Result<Bytes>>,
    copied: &AtomicU64,
) -> Result<(), CliError> {
    let mut stderr = Vec::new();
    loop {
        match output.next().await? {
            ExecEvent::Stdout(bytes) => {
                copied.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                if sender.send(Ok(bytes)).await.is_err() {
                    // The unpacker has failed, and reports the reason.
                    return Ok(());
                }
            }
            ExecEvent::Stderr(bytes) => keep_error(&mut stderr, &bytes),
            ExecEvent::Exited(code) => return exit_result(code, &stderr),
        }
    }
}

/// Writes a stream to standard output as it is.
async fn write_to_stdout(mut output: ExecOutput, copied: Arc<AtomicU64>) -> Result<(), CliError> {
    let mut stderr = Vec::new();
    loop {
        match output.next().await? {
            ExecEvent::Stdout(bytes) => {
                copied.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                Pipe::Stdout.write(bytes).await?;
            }
            ExecEvent::Stderr(bytes) => keep_error(&mut stderr, &bytes),
            ExecEvent::Exited(code) => return exit_result(code, &stderr),
        }
    }
}

/// A blocking writer that sends to a channel.
struct ChannelWriter(mpsc::Sender<Bytes>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.blocking_send(Bytes::copy_from_slice(bytes)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A blocking reader that receives from a channel.
struct ChannelReader {
    chunks: mpsc::Receiver<io::Result<Bytes>>,
    rest: Bytes,
}

impl Read for ChannelReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            match self.chunks.blocking_recv() {
                Some(chunk) => self.rest = chunk?,
                None => return Ok(0),
            }
        }
        let length = buffer.len().min(self.rest.len());
        buffer[..length].copy_from_slice(&self.rest.split_to(length));
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_operands_are_parsed_as_sandbox_local_or_stream() {
        let sandbox = |name: &str, path: &str| End::Sandbox { name: name.into(), path: path.into() };
        for (text, meant) in [
            ("web:/etc", sandbox("web", "/etc")),
            ("web:a:b", sandbox("web", "a:b")),
            ("web:", sandbox("web", ".")),
            ("./a:b", End::Local("./a:b".into())),
            ("/a:b", End::Local("/a:b".into())),
            (":a", End::Local(":a".into())),
            ("a", End::Local("a".into())),
            ("-", End::Stream),
        ] {
            assert_eq!(end(text), meant, "{text}");
        }
    }
}
