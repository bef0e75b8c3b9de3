//! Describes the service: its languages, statuses, limits and workers.

use axum::Json;
use axum::http::StatusCode;
use sandkeeper_client::v1;
use serde_json::{Value, json};

use super::attributes::{CPU_TIME, EXTRA_TIME, FILE_SIZE, MEMORY, PROCESSES, RUNS, STACK, WALL_TIME};
use super::call::Call;
use super::edition::Program;
use super::error::Error;
use super::{archive, callbacks, status, submissions};
use crate::request::extract::Path;

/// The queue is limited by the bytes of its jobs. This many small submissions fit into a namespace's share.
const NOMINAL_QUEUE_SIZE: u32 = 3500;

pub(super) async fn languages(call: Call) -> Json<Value> {
    let programs = call.edition.programs(&call.config().languages).into_iter();
    Json(
        programs
            .map(|(id, program)| json!({ "id": id, "name": program.name(), "is_archived": false }))
            .collect(),
    )
}

pub(super) async fn language(call: Call, Path(id): Path<String>) -> Result<Json<Value>, Error> {
    let mut programs = call.edition.programs(&call.config().languages);
    let found = id.parse().ok().and_then(|id| programs.remove_entry(&id));
    let (id, program) =
        found.ok_or_else(|| Error::new(StatusCode::NOT_FOUND, format!("there is no language {id}")))?;
    let language = if let Program::Source(language) = program { Some(language) } else { None };
    let compile = language.and_then(|language| language.compile_command(&["%s".to_owned()]));
    let run = language.map(|language| language.run_command(MEMORY.default as u64 * 1024, &[]));
    Ok(Json(json!({
        "id": id,
        "name": program.name(),
        "is_archived": false,
        "source_file": language.map(|language| &language.source_file),
        "compile_cmd": compile.map(|words| words.join(" ")),
        "run_cmd": run.map(|words| words.join(" ")),
    })))
}

pub(super) async fn statuses(_: Call) -> Json<Value> {
    Json(status::all())
}

pub(super) async fn version(call: Call) -> &'static str {
    call.edition.version()
}

pub(super) async fn about(call: Call) -> Json<Value> {
    let maintainer = format!("Sandkeeper {}", sandkeeper_proto::PRODUCT_VERSION);
    Json(
        json!({ "version": call.edition.version(), "homepage": "", "source_code": "", "maintainer": maintainer }),
    )
}

/// The settings that Judge0 reports. Those without an equivalent here have fixed values.
pub(super) async fn config(call: Call) -> Json<Value> {
    let mut info = json!({
        "allow_enable_network": call.config().allow_network,
        "allow_enable_per_process_and_thread_memory_limit": false,
        "allow_enable_per_process_and_thread_time_limit": false,
        "allowed_languages_for_compile_options": [],
        "callbacks_max_tries": callbacks::TRIES,
        "callbacks_timeout": callbacks::TIMEOUT.as_secs_f64(),
        "enable_additional_files": true,
        "enable_batched_submissions": true,
        "enable_callbacks": !call.config().callback_hosts.is_empty(),
        "enable_command_line_arguments": true,
        "enable_compiler_options": true,
        "enable_network": false,
        "enable_per_process_and_thread_memory_limit": false,
        "enable_per_process_and_thread_time_limit": false,
        "enable_submission_delete": true,
        "enable_wait_result": true,
        "maintenance_mode": false,
        "max_extract_size": archive::MAX_EXTRACTED_KIB,
        "max_queue_size": NOMINAL_QUEUE_SIZE,
        "max_submission_batch_size": submissions::MAX_BATCH,
        "redirect_stderr_to_stdout": false,
        "submission_cache_duration": 0,
        "use_docs_as_homepage": false,
    });
    let memory = MEMORY.within_memory(call.gateway.ceilings(call.caller.namespace()).await);
    for limit in [CPU_TIME, EXTRA_TIME, WALL_TIME, memory, STACK, PROCESSES, FILE_SIZE, RUNS] {
        info[limit.name] = json!(limit.default as u64);
        info[format!("max_{}", limit.name)] = json!(limit.max as u64);
    }
    Json(info)
}

/// A worker is a slot of an agent in the default pool.
pub(super) async fn workers(call: Call) -> Result<Json<Value>, Error> {
    let request =
        v1::GetJobQueueRequest { namespace: call.caller.namespace().to_owned(), ..Default::default() };
    let queue = call.caller.client.job_queue(request).await?;
    Ok(Json(json!([{
        "queue": "default",
        "size": queue.waiting,
        "available": queue.slots,
        "idle": queue.available_slots,
        "working": queue.running,
        "paused": 0,
        "failed": 0,
    }])))
}
