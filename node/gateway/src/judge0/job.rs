//! Translates a new submission into a job.

use bytes::Bytes;
use prost::Message;
use sandkeeper_client::{Ceilings, split_template, v1};
use serde_json::{Map, Value, json};
use url::Url;

use super::archive::{self, Files};
use super::attachment::{Attachment, TAG};
use super::attributes::{
    Attributes, BLANK, CPU_TIME, EXTRA_TIME, FILE_SIZE, MEMORY, PROCESSES, RUNS, STACK, WALL_TIME,
};
use super::call::Call;
use super::edition::Program;
use super::error::Error;
use super::{body, callbacks};

/// Precedes a command whose stderr goes to its stdout. The shell replaces itself, so that signals are still reported.
const JOIN_STREAMS: [&str; 4] = ["/bin/sh", "-c", r#"exec "$@" 2>&1"#, "sh"];
/// Precedes a submission's own compile script. Its exit code 127 would otherwise mean that the image lacks a compiler.
const OWN_COMPILER: [&str; 4] = ["bash", "-c", r#""$@" || exit 1"#, "bash"];

/// A new submission in the cluster's terms.
pub(super) struct Translated {
    /// It has no request id yet.
    pub request: v1::SubmitJobRequest,
    pub callback_url: Option<Url>,
}

/// Checks and translates the attributes. This may take long, so it must run on a blocking thread.
pub(super) fn translate(
    call: &Call,
    given: Map<String, Value>,
    ceilings: Ceilings,
) -> Result<Translated, Error> {
    let config = call.config();
    let mut attributes = Attributes::new(given);
    let program = read_program(call, &mut attributes);
    let mut attachment = Attachment {
        settings: String::new(),
        source_code: attributes
            .data("source_code", call.is_base64())
            .filter(|code| !code.trim_ascii().is_empty()),
        stdin: attributes.data("stdin", call.is_base64()),
        expected_output: attributes.data("expected_output", call.is_base64()),
        additional_files: attributes.data("additional_files", true).filter(|zip| !zip.is_empty()),
    };
    let options = attributes.words("compiler_options");
    let arguments = attributes.words("command_line_arguments");
    if let Some(program) = program {
        check_program(program, &attachment, &options, &mut attributes);
    }
    let mut task = read_task(&attachment, &mut attributes);
    let memory = attributes.bytes(MEMORY.within_memory(ceilings));
    let has_network = attributes.flag("enable_network");
    if has_network && !config.allow_network {
        attributes.reject("enable_network", "is not allowed; set `judge0_allow_network` on the gateway");
    }
    let check =
        |text: &str| callbacks::check_url(text, &config.callback_hosts).map(|url| (text.to_owned(), url));
    let (callback_text, callback_url) = attributes.parse("callback_url", check).unzip();
    // This reports all invalid attributes at once, before the archive is unpacked.
    attachment.settings = attributes.finish()?;

    let files = attachment.additional_files.as_ref().map(|zip| archive::unpack(zip, &call.scratch));
    let mut files = files.transpose()?.unwrap_or_default();
    let (compile, run) = if let Some(Program::Source(language)) = program {
        let path = language.source_file.clone();
        let content = attachment.source_code.clone().unwrap_or_default();
        files.insert(path.clone(), v1::JobFile { path, content, ..v1::JobFile::default() });
        (language.compile_command(&options), language.run_command(memory, &arguments))
    } else {
        // A multi-file program brings its own scripts.
        let run = script(&files, "run", arguments);
        let run =
            run.ok_or_else(|| archive::invalid("must have a Bash script named `run` at its top level"))?;
        let compile = script(&files, "compile", options);
        (compile.map(|words| OWN_COMPILER.map(str::to_owned).into_iter().chain(words).collect()), run)
    };
    archive::check_tree(&files)?;
    task.files = files.into_values().collect();
    task.compile = compile.map(|command| Box::new(v1::JobCompile { command, ..v1::JobCompile::default() }));
    task.command.extend(run);
    call.scratch.grow_to(task.encoded_len() + attachment.encoded_len())?;

    let (template_namespace, template) = split_template(&config.template);
    let sandbox = v1::CreateSandboxRequest {
        template,
        template_namespace,
        resources: Some(v1::Resources { cpu_millis: None, memory_bytes: Some(memory as i64) }),
        network: if has_network { v1::NetworkMode::Bridge } else { v1::NetworkMode::None }.into(),
        ..v1::CreateSandboxRequest::default()
    };
    let request = v1::SubmitJobRequest {
        request_id: String::new(),
        namespace: call.caller.namespace().to_owned(),
        sandbox: Some(sandbox),
        task: Some(task),
        retention: config.retention.and_then(|time| time.try_into().ok()),
        tag: TAG.to_owned(),
        callback_url: callback_text.unwrap_or_default(),
        attachment: Some(inline(attachment.encode_to_vec().into())),
    };
    Ok(Translated { request, callback_url })
}

fn read_program<'a>(call: &'a Call, attributes: &mut Attributes) -> Option<Program<'a>> {
    let programs = call.edition.programs(&call.config().languages);
    let found = attributes.parse("language_id", |text| {
        let found = text.parse().ok().and_then(|id| programs.get_key_value(&id));
        found.ok_or_else(|| format!("language with id {text:.20} doesn't exist"))
    });
    let Some((&id, &program)) = found else {
        attributes.reject("language_id", BLANK);
        return None;
    };
    attributes.echo("language_id", id);
    attributes.echo("language", json!({ "id": id, "name": program.name() }));
    Some(program)
}

fn check_program(program: Program<'_>, data: &Attachment, options: &[String], attributes: &mut Attributes) {
    match program {
        Program::Source(_) if data.source_code.is_none() => attributes.reject("source_code", BLANK),
        Program::Source(language) if !options.is_empty() && language.compile_command(options).is_none() => {
            attributes.reject("compiler_options", "must be blank for a language without a compiler");
        }
        Program::MultiFile if data.source_code.is_some() => {
            attributes.reject("source_code", "must be blank for a multi-file program");
        }
        Program::MultiFile if data.additional_files.is_none() => attributes.reject("additional_files", BLANK),
        _ => {}
    }
}

/// The task with its cases and limits, and with the words that precede its command.
fn read_task(data: &Attachment, attributes: &mut Attributes) -> v1::JobTask {
    // These have no effect, and are only echoed.
    attributes.duration(EXTRA_TIME);
    attributes.flag("enable_per_process_and_thread_time_limit");
    attributes.flag("enable_per_process_and_thread_memory_limit");

    let case = v1::JobCase {
        stdin: data.stdin.clone().map(inline),
        expected_output: data.expected_output.clone().map(inline),
        ..v1::JobCase::default()
    };
    let runs = attributes.integer(RUNS) as usize;
    if runs * case.encoded_len() > body::MAX_BYTES {
        let rule =
            format!("times the size of stdin and expected_output must be at most {} bytes", body::MAX_BYTES);
        attributes.reject(RUNS.name, rule);
    }
    let file_size = attributes.bytes(FILE_SIZE);
    let joins_streams = attributes.flag("redirect_stderr_to_stdout");
    v1::JobTask {
        command: if joins_streams { JOIN_STREAMS.map(str::to_owned).into() } else { Vec::new() },
        cases: vec![case; runs],
        stop_on_failure: true,
        comparison: v1::Comparison::Lines.into(),
        pin_cpu: true,
        time_limit: attributes.duration(WALL_TIME),
        cpu_time_limit: attributes.duration(CPU_TIME),
        stack_limit: attributes.bytes(STACK),
        process_limit: attributes.integer(PROCESSES),
        file_size_limit: file_size,
        max_output: file_size,
        output_limit: file_size as u32,
        ..v1::JobTask::default()
    }
}

/// The command for a script of a multi-file program, if it has that script.
fn script(files: &Files, name: &str, arguments: Vec<String>) -> Option<Vec<String>> {
    let path = [name.to_owned(), format!("{name}.sh")].into_iter().find(|path| files.contains_key(path))?;
    Some(["bash".to_owned(), path].into_iter().chain(arguments).collect())
}

fn inline(content: Bytes) -> v1::JobData {
    v1::JobData { content, blob: None }
}
