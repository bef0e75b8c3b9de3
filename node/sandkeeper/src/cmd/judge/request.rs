//! Builds a job from the flags and the source files.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};
use sandkeeper_client::v1;
use sandkeeper_gateway::languages::{Language, Languages};

use super::args::JudgeArgs;
use super::text;

/// The size limit of each source or header file.
const MAX_SOURCE_BYTES: u64 = 4 << 20;
/// The most header files of a checker or an interactor.
const MAX_HEADERS: usize = 63;
const HEADER_EXTENSIONS: [&str; 4] = ["h", "hh", "hpp", "hxx"];

/// Where the job runs.
pub fn sandbox(args: &JudgeArgs) -> v1::CreateSandboxRequest {
    let memory_bytes = Some(i64::try_from(args.limits.memory_limit).unwrap_or(i64::MAX));
    let resources = Some(v1::Resources { cpu_millis: None, memory_bytes });
    let mut sandbox = v1::CreateSandboxRequest { resources, ..Default::default() };
    if let Some(image) = &args.image {
        sandbox.image.clone_from(image);
        sandbox.set_network(v1::NetworkMode::None);
    } else {
        (sandbox.template_namespace, sandbox.template) = args.template.clone();
    }
    sandbox
}

/// The task without its cases. This blocks.
pub fn task(args: &JudgeArgs) -> Result<v1::JobTask> {
    let JudgeArgs { limits, checking, .. } = args;
    let languages = args.languages_file.as_deref().map(Languages::with_file).transpose();
    let languages = languages.map_err(anyhow::Error::msg)?.unwrap_or_default();
    let compile = |language: &Language, options: &[String]| {
        let memory_limit = limits.compile_memory_limit.unwrap_or(0);
        language.compile_command(options).map(|command| v1::JobCompile {
            command,
            memory_limit,
            time_limit: None,
        })
    };
    let program = |path: &Path| {
        let language = select(&languages, None, path)?;
        let (compile, mut files) = (compile(language, &[]), vec![source(path, &language.source_file)?]);
        if compile.is_some() {
            files.extend(headers(path)?);
        }
        let memory_limit = limits.checker_memory_limit;
        let command = language.run_command(memory_limit, &[]);
        anyhow::Ok(v1::JobProgram { command, files, compile, memory_limit, time_limit: None })
    };

    let language = select(&languages, args.language.as_deref(), &args.solution)?;
    let compile = compile(language, &args.compiler_option);
    ensure!(
        compile.is_some() || args.compiler_option.is_empty(),
        "{} has no compiler; remove --compiler-option",
        language.name
    );
    Ok(v1::JobTask {
        command: language.run_command(limits.memory_limit, &[]),
        files: vec![source(&args.solution, &language.source_file)?],
        compile: compile.map(Box::new),
        cpu_time_limit: Some(limits.cpu_time_limit.try_into().context("invalid --cpu-time-limit")?),
        time_limit: limits.time_limit.map(TryInto::try_into).transpose().context("invalid --time-limit")?,
        stack_limit: limits.stack_limit.unwrap_or(0),
        process_limit: limits.process_limit.unwrap_or(0),
        file_size_limit: limits.file_size_limit.unwrap_or(0),
        max_output: limits.max_output.unwrap_or(0),
        pin_cpu: !limits.no_pin_cpu,
        stop_on_failure: args.stop_on_failure,
        comparison: checking.comparison.map(v1::Comparison::from).unwrap_or_default().into(),
        tolerance: checking.tolerance,
        checker: checking.checker.as_deref().map(program).transpose()?.map(Box::new),
        interactor: checking.interactor.as_deref().map(program).transpose()?.map(Box::new),
        ..Default::default()
    })
}

/// The language with this name, or without a name, that of the file's extension.
fn select<'a>(languages: &'a Languages, name: Option<&str>, path: &Path) -> Result<&'a Language> {
    if let Some(name) = name {
        return languages.get(name).or_else(|| languages.by_extension(name)).ok_or_else(|| {
            let names: Vec<_> = languages.iter().map(|language| language.name.as_str()).collect();
            anyhow!(
                "unknown language {name}; choose one of {}, or add it with --languages-file",
                names.join(", ")
            )
        });
    }
    languages.by_extension(&path.extension().unwrap_or_default().to_string_lossy()).with_context(|| {
        format!(
            "no language has the extension of {}; rename it, pass --language for a solution, or add the language \
             with --languages-file",
            path.display()
        )
    })
}

fn source(path: &Path, name: &str) -> Result<v1::JobFile> {
    let mut content = Vec::new();
    text::copy(path, MAX_SOURCE_BYTES, true, &mut content)?;
    Ok(v1::JobFile { path: name.to_owned(), content: content.into(), ..Default::default() })
}

/// The header files in the directory of a program.
fn headers(program: &Path) -> Result<Vec<v1::JobFile>> {
    let (directory, mut files) = (program.with_file_name("."), Vec::new());
    for entry in fs::read_dir(&directory).with_context(|| format!("cannot list {}", directory.display()))? {
        let entry = entry?;
        let path = entry.path();
        if path.extension().is_some_and(|found| HEADER_EXTENSIONS.iter().any(|known| found == *known))
            && path.is_file()
        {
            ensure!(
                files.len() < MAX_HEADERS,
                "the header files beside {} exceed the limit of {MAX_HEADERS}; move it to another directory",
                program.display()
            );
            files.push(source(&path, &entry.file_name().to_string_lossy())?);
        }
    }
    Ok(files)
}
