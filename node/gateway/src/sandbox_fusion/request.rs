//! Translates a request into a job.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sandkeeper_client::{split_template, v1};
use sandkeeper_templates::languages::Language;
use serde::Deserialize;

use crate::config::Judge0Config;
use crate::error::ApiError;

/// Selects these jobs in lists.
const TAG: &str = "run_code";
const DEFAULT_SECONDS: f64 = 10.0;
/// A request waits 5 minutes for its job.
const MAX_SECONDS: f64 = 240.0;
/// For a language's own flags, if the limit is the template's. It is that of the template `judge`.
const ASSUMED_MEMORY_BYTES: u64 = 1 << 30;
/// The most that a job returns of a stream. A program that writes more fails, so that no output is cut silently.
const MAX_OUTPUT_BYTES: u32 = 16 << 20;
/// verl gives up 10 s after the sum of both timeouts, and then does not try again. A job that waits for capacity therefore
/// fails early enough for a retry: this long after the compiler's timeout, which is rarely used up.
const CAPACITY_MARGIN: Duration = Duration::from_secs(8);
/// Only this request reads the result.
const RETENTION: Duration = Duration::from_mins(1);

/// As in `SandboxFusion`, other fields are ignored.
#[derive(Deserialize)]
pub(super) struct RunCode {
    code: String,
    language: String,
    stdin: Option<String>,
    compile_timeout: Option<f64>,
    run_timeout: Option<f64>,
    /// 0 or less means none.
    #[serde(rename = "memory_limit_MB")]
    memory_limit_mb: Option<i32>,
    /// Contents in base64, by path.
    files: Option<BTreeMap<String, Option<String>>>,
    fetch_files: Option<Vec<String>>,
}

impl RunCode {
    pub(super) fn into_job(
        self,
        config: &Judge0Config,
        namespace: String,
    ) -> Result<v1::SubmitJobRequest, ApiError> {
        let language = find_language(config, &self.language)?;
        let compile_time = timeout("compile_timeout", self.compile_timeout)?;
        let run_time = timeout("run_timeout", self.run_timeout)?;
        let memory = self.memory_limit_mb.filter(|size| *size > 0).map(|size| i64::from(size) << 20);

        let mut files = Vec::new();
        for (path, content) in self.files.into_iter().flatten() {
            let Some(content) = content.filter(|_| path != language.source_file) else { continue };
            let content = STANDARD.decode(content.replace(['\r', '\n'], ""));
            let content =
                content.map_err(|_| ApiError::invalid(&format!("files[{path}]"), "must be base64"))?;
            files.push(v1::JobFile { path, content: content.into(), ..Default::default() });
        }
        files.push(v1::JobFile {
            path: language.source_file.clone(),
            content: self.code.into(),
            ..Default::default()
        });
        let mut command = language.run_command(memory.map_or(ASSUMED_MEMORY_BYTES, i64::cast_unsigned), &[]);
        // Data sets test Java with `assert`, which would otherwise pass every program.
        if command[0] == "java" {
            command.insert(1, "-ea".to_owned());
        }
        let compile = language.compile_command(&[]).or_else(|| runtime_check(&command)).map(|command| {
            Box::new(v1::JobCompile { command, time_limit: compile_time.try_into().ok(), memory_limit: 0 })
        });
        let stdin = self.stdin.map(|text| v1::JobData { content: text.into(), blob: None });
        let task = v1::JobTask {
            command,
            files,
            compile,
            // The time limit of a case leaves out its wait for a CPU, so the cluster's load does not decide a reward.
            cases: vec![v1::JobCase { stdin, ..Default::default() }],
            time_limit: run_time.try_into().ok(),
            output_limit: MAX_OUTPUT_BYTES,
            max_output: MAX_OUTPUT_BYTES.into(),
            collect: self.fetch_files.unwrap_or_default(),
            ..Default::default()
        };
        let (template_namespace, template) = split_template(&config.template);
        let sandbox = v1::CreateSandboxRequest {
            template,
            template_namespace,
            resources: memory.map(|bytes| v1::Resources { cpu_millis: None, memory_bytes: Some(bytes) }),
            network: v1::NetworkMode::None.into(),
            capacity_timeout: (compile_time + CAPACITY_MARGIN).try_into().ok(),
            ..Default::default()
        };
        Ok(v1::SubmitJobRequest {
            namespace,
            sandbox: Some(sandbox),
            task: Some(task),
            retention: RETENTION.try_into().ok(),
            tag: TAG.to_owned(),
            ..Default::default()
        })
    }
}

/// `env` would report a missing runtime like a program that fails. A compiler that exits with 127 fails the job instead.
fn runtime_check(command: &[String]) -> Option<Vec<String>> {
    const SCRIPT: &str = r#"command -v "$0" >/dev/null || { echo "$0 is not installed" >&2; exit 127; }"#;
    let (_, arguments) = command.split_first().filter(|(program, _)| *program == "env")?;
    let runtime = arguments.iter().find(|word| !word.contains('=') && !word.starts_with('-'))?;
    Some(["sh", "-c", SCRIPT, runtime].map(str::to_owned).to_vec())
}

fn find_language<'a>(config: &'a Judge0Config, name: &str) -> Result<&'a Language, ApiError> {
    let languages = &config.languages;
    let alias = || languages.get("javascript").filter(|_| name == "nodejs");
    languages.get(name).or_else(alias).ok_or_else(|| {
        let names: Vec<_> = languages.iter().map(|language| language.name.as_str()).collect();
        let problem = format!(
            "must be nodejs or one of {}; `judge0_languages_file` on the gateway adds others",
            names.join(", ")
        );
        ApiError::invalid("language", problem)
    })
}

fn timeout(field: &str, seconds: Option<f64>) -> Result<Duration, ApiError> {
    let seconds = seconds.unwrap_or(DEFAULT_SECONDS);
    if !(0.001..=MAX_SECONDS).contains(&seconds) {
        return Err(ApiError::invalid(field, format_args!("must be from 0.001 to {MAX_SECONDS} seconds")));
    }
    Ok(Duration::from_secs_f64(seconds))
}
