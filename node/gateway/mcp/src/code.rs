//! The tool that runs cells in a sandbox's code interpreter.

use std::collections::BTreeMap;
use std::time::Duration;

use rmcp::handler::server::tool::schema_for_output;
use rmcp::handler::server::wrapper::Parameters;
use rmcp::model::CallToolResult;
use rmcp::serde_json::json;
use rmcp::{schemars, tool, tool_router};
use sandkeeper_client::{CellReport, PortReader, Reason};
use sandkeeper_vocabulary::ports::INTERPRETER_PORT;
use serde::Deserialize;

use crate::cell::{Outcome, Response};
use crate::commands::{DEFAULT_TIMEOUT_SECONDS, MAX_TIMEOUT_SECONDS};
use crate::error::ToolError;
use crate::scope::Scope;

/// How long the result of a cell may take to reach the sandbox's activity.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
const NO_INTERPRETER: &str = "The sandbox has no code interpreter. Create one from the template `code-interpreter-v1`, \
    or use run_command. If list_templates lacks it, tell the user to run `sandkeeper template install code-interpreter-v1`.";

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Run {
    /// The name of a sandbox from the template `code-interpreter-v1`.
    sandbox: String,
    /// The source of one cell.
    code: String,
    /// `python`, `javascript`, `typescript` or `bash`. Each has its own state. Default: `python`.
    language: Option<String>,
    /// Environment variables for this cell.
    #[serde(default)]
    env: BTreeMap<String, String>,
    /// The cell is interrupted after this time. Default: 60.
    #[schemars(range(min = 1, max = MAX_TIMEOUT_SECONDS))]
    timeout_seconds: Option<u32>,
}

#[tool_router(router = code_tools, vis = "pub(crate)")]
impl Scope {
    #[tool(
        title = "Run code",
        description = "Run a notebook cell in a sandbox of the template `code-interpreter-v1`. Variables and imports \
            persist between calls. It returns the output, the value of the last expression, any error, and the images \
            that the cell shows, such as matplotlib's figures. Of each text, the first 8 KiB and the last 16 KiB are \
            returned.",
        output_schema = schema_for_output::<Outcome>(),
        annotations(
            read_only_hint = false,
            destructive_hint = true,
            idempotent_hint = false,
            open_world_hint = true
        )
    )]
    async fn run_code(&self, Parameters(run): Parameters<Run>) -> Result<CallToolResult, ToolError> {
        let seconds = run.timeout_seconds.unwrap_or(DEFAULT_TIMEOUT_SECONDS);
        if !(1..=MAX_TIMEOUT_SECONDS).contains(&seconds) {
            return Err(ToolError::invalid(
                "timeout_seconds",
                format!("must be from 1 to {MAX_TIMEOUT_SECONDS}"),
            ));
        }
        let timeout = Duration::from_secs(seconds.into());
        let target = self.enter(&run.sandbox, timeout).await?;
        let (writer, mut reader) = match self.client.forward_port(target, INTERPRETER_PORT).await {
            Err(error)
                if matches!(error.known_reason(), Reason::ConnectionRefused | Reason::DeniedInSandbox) =>
            {
                return Err(ToolError(NO_INTERPRETER.to_owned()));
            }
            connected => connected?,
        };
        let body = json!({ "code": run.code, "language": run.language, "env_vars": run.env }).to_string();
        // A response to HTTP/1.0 has no chunks, and ends with its connection.
        let request = format!(
            "POST /execute HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut response = Response::default();
        // The interpreter interrupts the cell when the connection closes, so the writer lives until the end.
        let send = async {
            writer.report(CellReport::started(&run.code)).await;
            writer.write(request.into()).await
        };
        let exchange = async { tokio::join!(send, receive(&mut reader, &mut response)).1 };
        match tokio::time::timeout(timeout, exchange).await {
            Ok(received) => received?,
            Err(_) => response.time_out(seconds),
        }
        let result = std::mem::take(&mut response.record).into_report();
        let close = async { tokio::join!(async move { writer.report(result).await }, reader.finish()) };
        // The cell's outcome does not depend on its record.
        let _ = tokio::time::timeout(REPORT_TIMEOUT, close).await;
        response.finish()
    }
}

async fn receive(reader: &mut PortReader, response: &mut Response) -> Result<(), ToolError> {
    while let Some(bytes) = reader.next().await? {
        response.push(&bytes);
    }
    Ok(())
}
