//! The tools that read and write files.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rmcp::handler::server::wrapper::{Json, Parameters};
use rmcp::{schemars, tool, tool_router};
use sandkeeper_client::{ClientError, v1};
use serde::{Deserialize, Serialize};

use crate::error::ToolError;
use crate::scope::Scope;

const DEFAULT_READ_BYTES: u32 = 32 * 1024;
const MAX_READ_BYTES: u32 = 1024 * 1024;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
enum Encoding {
    #[default]
    Utf8,
    Base64,
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Read {
    /// The name of the sandbox.
    sandbox: String,
    /// An absolute path, or a path relative to the sandbox's working directory.
    path: String,
    /// The first byte to read. Pass `next_offset` of the previous result to continue.
    #[serde(default)]
    offset: u64,
    /// The most bytes to read. Default: 32768.
    #[schemars(range(min = 1, max = MAX_READ_BYTES))]
    max_bytes: Option<u32>,
}

#[derive(Serialize, schemars::JsonSchema)]
struct Part {
    content: String,
    /// `base64` if these bytes are not text.
    encoding: Encoding,
    /// The size of the whole file.
    size_bytes: u64,
    /// Present if the content is truncated. Call again with this `offset` for the next part.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_offset: Option<u64>,
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Write {
    /// The name of the sandbox.
    sandbox: String,
    /// An absolute path, or a path relative to the sandbox's working directory.
    path: String,
    /// The content of the file.
    content: String,
    /// How `content` is encoded. Use `base64` for binary data.
    #[serde(default)]
    encoding: Encoding,
    /// Add to the end of the file instead of replacing it.
    #[serde(default)]
    append: bool,
}

#[derive(Serialize, schemars::JsonSchema)]
struct Written {
    /// The absolute path.
    path: String,
    /// The size of the whole file.
    size_bytes: u64,
}

#[tool_router(router = file_tools, vis = "pub(crate)")]
impl Scope {
    #[tool(
        title = "Read a file",
        description = "Read a file of a sandbox. Text is returned as it is, and binary data as base64. A long file is \
            returned in parts: if the result has `next_offset`, there is more. To list a directory or search files, use \
            run_command.",
        annotations(read_only_hint = true, open_world_hint = false)
    )]
    async fn read_file(&self, Parameters(read): Parameters<Read>) -> Result<Json<Part>, ToolError> {
        let limit = read.max_bytes.unwrap_or(DEFAULT_READ_BYTES);
        if !(1..=MAX_READ_BYTES).contains(&limit) {
            return Err(ToolError::invalid("max_bytes", format_args!("must be from 1 to {MAX_READ_BYTES}")));
        }
        let file = Some(self.file(&read.sandbox, read.path).await?);
        // One more byte shows whether the file continues. Files in /proc do not state their size.
        let request = v1::ReadFileRequest { file, offset: read.offset, length: Some(u64::from(limit) + 1) };
        let limit = limit as usize;
        let (mut bytes, size_bytes) = transfer(async {
            let mut reader = self.client.read_file(request).await?;
            let mut bytes = Vec::new();
            while bytes.len() <= limit
                && let Some(chunk) = reader.next().await?
            {
                bytes.extend_from_slice(&chunk);
            }
            Ok((bytes, reader.file().size_bytes))
        })
        .await?;
        let continues = bytes.len() > limit;
        bytes.truncate(limit);
        let (content, encoding, length) = match as_text(&bytes, continues) {
            Some(text) => (text.to_owned(), Encoding::Utf8, text.len()),
            None => (STANDARD.encode(&bytes), Encoding::Base64, bytes.len()),
        };
        let next_offset = continues.then_some(read.offset.saturating_add(length as u64));
        Ok(Json(Part { content, encoding, size_bytes, next_offset }))
    }

    #[tool(
        title = "Write a file",
        description = "Create or replace a file in a sandbox, or append to it. Missing parent directories are created. \
            A replaced file keeps its permissions; a new one is not executable.",
        annotations(
            read_only_hint = false,
            destructive_hint = true,
            idempotent_hint = false,
            open_world_hint = false
        )
    )]
    async fn write_file(&self, Parameters(write): Parameters<Write>) -> Result<Json<Written>, ToolError> {
        let bytes = match write.encoding {
            Encoding::Utf8 => write.content.into_bytes(),
            // The `base64` program wraps its lines.
            Encoding::Base64 => STANDARD
                .decode(write.content.replace(['\r', '\n'], ""))
                .map_err(|error| ToolError(format!("`content` is not valid base64: {error}")))?,
        };
        let file = Some(self.file(&write.sandbox, write.path).await?);
        let open =
            v1::OpenWrite { file, mode: None, parents: true, append: write.append, ..Default::default() };
        let written = transfer(async {
            let mut writer = self.client.write_file(open).await?;
            writer.write(bytes.into()).await?;
            writer.commit().await
        });
        let v1::FileInfo { path, size_bytes, .. } = Box::pin(written).await?.file.unwrap_or_default();
        Ok(Json(Written { path, size_bytes }))
    }

    async fn file(&self, sandbox: &str, path: String) -> Result<v1::FileRef, ToolError> {
        let sandbox = Some(self.enter(sandbox, TRANSFER_TIMEOUT).await?);
        Ok(v1::FileRef { sandbox, path, ..Default::default() })
    }
}

async fn transfer<T>(work: impl Future<Output = Result<T, ClientError>>) -> Result<T, ToolError> {
    let seconds = TRANSFER_TIMEOUT.as_secs();
    let finished = tokio::time::timeout(TRANSFER_TIMEOUT, work).await;
    Ok(finished.map_err(|_| ToolError(format!("The transfer did not finish within {seconds} s.")))??)
}

/// The bytes as text, unless they are binary. If the file continues, an incomplete last character is left out.
fn as_text(bytes: &[u8], continues: bool) -> Option<&str> {
    let text = match str::from_utf8(bytes) {
        Ok(text) => text,
        Err(error) if continues && error.error_len().is_none() && error.valid_up_to() > 0 => {
            str::from_utf8(&bytes[..error.valid_up_to()]).ok()?
        }
        Err(_) => return None,
    };
    (!text.contains('\0')).then_some(text)
}
