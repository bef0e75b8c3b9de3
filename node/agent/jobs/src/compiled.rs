//! Compiles a checker or an interactor once for each namespace, image and source. Everything here blocks.
//!
//! The files are saved before the program first runs, and each job gets a copy. No submission can therefore change them.

use std::fs::File;
use std::io;

use aws_lc_rs::digest::SHA256;
use futures::executor::block_on;
use prost::Message as _;
use sandkeeper_agent_images::digest_of;
use sandkeeper_agent_runtimes::runtime::oci::Runner;
use sandkeeper_agent_shim::runner::protocol::{Action, SAVED_BYTES};
use sandkeeper_proto::v1;

use super::cache::CachedFile;
use super::inputs::content_of;
use super::program::{Compiled, Context};

/// The disk space for programs that no job is using.
const CACHE_BYTES: u64 = 512 << 20;

/// Starts a runner that has the compiled program. Concurrent jobs wait for one compiler.
pub(super) fn start<'a>(
    context: Context<'a>,
    role: &str,
    program: &v1::JobProgram,
) -> io::Result<Runner<'a>> {
    let Context { inputs, runners, cancelled, .. } = context;
    if program.compile.is_none() {
        return compile(context, role, program);
    }
    let entry = inputs.cache.entry(&inputs.namespace, &key(context, program)?);
    // Only the job that fills the entry compiles. It keeps that runner, even if the files cannot be cached.
    let mut own = None;
    let saved = block_on(cancelled.run_until_cancelled(entry.get_or_try_init(async || {
        let runner = own.insert(compile(context, role, program)?);
        let archive = inputs.cache.temporary(SAVED_BYTES)?;
        runner.transfer(Action::Save, archive.reopen()?)?;
        let size = archive.as_file().metadata()?.len();
        io::Result::Ok(CachedFile { path: archive.into_temp_path(), size })
    })));
    inputs.cache.shrink_to(CACHE_BYTES);
    match (own, saved.ok_or_else(|| io::Error::other("the job was cancelled"))?) {
        (Some(runner), saved) => {
            if let Err(error) = saved {
                tracing::warn!(%error, role, "cannot cache a compiled program");
            }
            Ok(runner)
        }
        (None, Ok(CachedFile { size: 0, .. })) => compile(context, role, program),
        (None, saved) => runners.start(Some(File::open(&saved?.path)?), std::iter::empty(), cancelled),
    }
}

fn compile<'a>(context: Context<'a>, role: &str, program: &v1::JobProgram) -> io::Result<Runner<'a>> {
    let Compiled { program: runner, compiler_result } =
        context.prepare(&program.files, program.compile.as_ref())?;
    let Some(failed) = compiler_result.filter(|run| run.status() != v1::CaseStatus::Accepted) else {
        return Ok(runner);
    };
    let output = [failed.stderr, failed.stdout].concat();
    let output = String::from_utf8_lossy(&output);
    Err(io::Error::other(format!("the {role} does not compile: {}\n{output}", failed.message)))
}

/// Hashes the content of the files, because a client may pack them into another blob for each job.
fn key(context: Context<'_>, program: &v1::JobProgram) -> io::Result<String> {
    let mut source = v1::JobProgram { compile: program.compile.clone(), ..v1::JobProgram::default() };
    for file in &program.files {
        let mut content = context.inputs.read(&content_of(file))?;
        let mut hash = aws_lc_rs::digest::Context::new(&SHA256);
        while let part @ [_, ..] = content.fill_buf()? {
            let length = part.len();
            hash.update(part);
            content.consume(length);
        }
        source.files.push(v1::JobFile { content: digest_of(hash).into(), blob: None, ..file.clone() });
    }
    let mut hash = aws_lc_rs::digest::Context::new(&SHA256);
    hash.update(&source.encode_length_delimited_to_vec());
    hash.update(&context.runners.environment);
    Ok(digest_of(hash))
}
