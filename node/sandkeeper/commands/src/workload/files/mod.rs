//! `sandkeeper files`.

mod args;
mod view;

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use sandkeeper_async::try_blocking;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{Pipe, note};
use sandkeeper_client::{Bytes, ClientError, v1};
use tokio::task::spawn_blocking;

pub use self::args::FilesArgs;
use self::args::FilesCommand;
use super::sandbox_path::SandboxPath;
use crate::target;

/// The default deadline of a move or a removal, which may have a large tree to process.
const TREE_DEADLINE: Duration = Duration::from_mins(10);
/// The most bytes of input that are read at once.
const CHUNK_BYTES: usize = 256 * 1024;

/// Runs the subcommand.
pub async fn run(FilesArgs { command, user }: FilesArgs, context: &Context) -> Result<(), CliError> {
    let sandbox = target::named(sandbox_of(&command), context).await?;
    let file = |SandboxPath { path, .. }| {
        Some(v1::FileRef {
            sandbox: Some(sandbox.clone()),
            path,
            user: user.clone().unwrap_or_default(),
            privileged: false,
        })
    };
    let client = &context.client;
    let tree_client = || context.client_with_deadline(TREE_DEADLINE);
    match command {
        FilesCommand::Read { target, offset, length } => {
            let request = v1::ReadFileRequest { file: file(target), offset: offset.unwrap_or(0), length };
            let mut reader = client.read_file(request).await?;
            while let Some(bytes) = reader.next().await? {
                Pipe::Stdout.write(bytes).await?;
            }
            Ok(())
        }
        FilesCommand::Write { target, source, mode, parents, append } => {
            write(
                context,
                source,
                v1::OpenWrite { file: file(target), mode, parents, append, ..Default::default() },
            )
            .await
        }
        FilesCommand::Stat { target, follow_links } => {
            let response = client.stat_file(v1::StatFileRequest { file: file(target), follow_links }).await?;
            context
                .output
                .response(&response, |response| response.file.as_ref().map_or_default(view::details))
        }
        FilesCommand::List { target, depth, recursive } => {
            let depth = if recursive { u32::MAX } else { depth };
            let response = client.list_files(v1::ListFilesRequest { file: file(target), depth }).await?;
            context.output.response(&response, |response| view::rows(&response.files, depth > 1))?;
            if response.truncated {
                note("warning: the list has reached its limit and is incomplete; list a smaller tree");
            }
            Ok(())
        }
        FilesCommand::Move { source, destination, parents } => {
            let mut to = same_sandbox(&source, &destination)?;
            let found =
                client.stat_file(v1::StatFileRequest { file: file(to.clone()), follow_links: true }).await;
            let is_directory = match found {
                Ok(found) => found.file.is_some_and(|file| file.r#type() == v1::FileType::Directory),
                Err(error) if is_missing(&error) => parents && to.path.ends_with('/'),
                Err(error) => return Err(error.into()),
            };
            let last = source.path.rsplit('/').find(|name| !["", "."].contains(name));
            if let Some(name) = last.filter(|name| is_directory && *name != "..") {
                to.path = format!("{}/{name}", to.path.trim_end_matches('/'));
            }
            let request = v1::MoveFileRequest { file: file(source), destination: to.path, parents };
            print_unless_table(context, &tree_client().move_file(request).await?)
        }
        FilesCommand::Remove { target, recursive, force } => {
            let response = match tree_client()
                .remove_file(v1::RemoveFileRequest { file: file(target), recursive })
                .await
            {
                Err(error) if force && is_missing(&error) => v1::RemoveFileResponse {},
                other => other?,
            };
            print_unless_table(context, &response)
        }
        FilesCommand::Mkdir { target, mode, parents } => {
            let request = v1::MakeDirectoryRequest { file: file(target), mode, parents };
            print_unless_table(context, &client.make_directory(request).await?)
        }
        FilesCommand::Watch { target, recursive } => {
            let active = format!("Watching {}:{}", target.name, target.path);
            let mut watch = client
                .watch_files(v1::WatchFilesRequest { file: file(target), recursive, describe: false })
                .await?;
            note(active);
            while let Some(events) = watch.next().await? {
                let lines =
                    events.iter().map(|event| Ok(context.output.item_text(event, view::event)? + "\n"));
                Pipe::Stdout.write(lines.collect::<Result<String, CliError>>()?).await?;
            }
            Ok(())
        }
    }
}

/// The name or ID of the one sandbox that the subcommand works in.
fn sandbox_of(command: &FilesCommand) -> &str {
    let (FilesCommand::Read { target, .. }
    | FilesCommand::Write { target, .. }
    | FilesCommand::Stat { target, .. }
    | FilesCommand::List { target, .. }
    | FilesCommand::Move { source: target, .. }
    | FilesCommand::Remove { target, .. }
    | FilesCommand::Mkdir { target, .. }
    | FilesCommand::Watch { target, .. }) = command;
    &target.name
}

async fn write(context: &Context, source: Option<PathBuf>, open: v1::OpenWrite) -> Result<(), CliError> {
    let source = source.filter(|path| path != Path::new("-"));
    let unreadable =
        format!("cannot read {}", source.as_deref().unwrap_or(Path::new("standard input")).display());
    let mut input: Box<dyn Read + Send> = match source {
        Some(path) => {
            let opened = try_blocking(|| File::open(path)).await.map_err(anyhow::Error::from)?;
            Box::new(opened.with_context(|| unreadable.clone())?)
        }
        None => Box::new(io::stdin()),
    };
    let mut writer = context.client.write_file(open).await?;
    loop {
        let reading = spawn_blocking(move || {
            let mut chunk = vec![0; CHUNK_BYTES];
            let count = input.read(&mut chunk)?;
            chunk.truncate(count);
            io::Result::Ok((input, Bytes::from(chunk)))
        });
        let (rest, chunk) =
            reading.await.map_err(anyhow::Error::from)?.with_context(|| unreadable.clone())?;
        if chunk.is_empty() {
            return print_unless_table(context, &writer.commit().await?);
        }
        writer.write(chunk).await?;
        input = rest;
    }
}

/// Parses the destination of a move, which may omit the sandbox's name.
fn same_sandbox(source: &SandboxPath, destination: &str) -> Result<SandboxPath, CliError> {
    match SandboxPath::split(destination) {
        None => Ok(SandboxPath { name: source.name.clone(), path: destination.to_owned() }),
        Some(found) if found.name == source.name => Ok(found),
        Some(_) => Err(CliError::Usage(
            "cannot move between two sandboxes; use a pipe: `sandkeeper cp a:PATH - | sandkeeper cp - b:PATH`".to_owned(),
        )),
    }
}

/// Whether the file does not exist. An unknown user has the same reason, with another cause.
fn is_missing(error: &ClientError) -> bool {
    error.refusal().is_some_and(|refusal| refusal.error_cause() == v1::ErrorCause::NoSuchFile)
}

/// A change prints nothing for people, like the Unix command of the same name.
fn print_unless_table(context: &Context, response: &impl prost::Name) -> Result<(), CliError> {
    if context.output.is_table() { Ok(()) } else { context.output.response(response, |_| String::new()) }
}
