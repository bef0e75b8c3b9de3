//! The Rust client for Sandkeeper, with failover between control nodes and idempotent retries.
//!
//! ```no_run
//! # async fn example() -> Result<(), sandkeeper_client::ClientError> {
//! use sandkeeper_client::{Client, v1};
//!
//! let client = Client::builder().servers(["127.0.0.1:7600", "127.0.0.1:7610"]).build()?;
//! let request = v1::CreateSandboxRequest {
//!     name: "web".into(),
//!     command: vec!["sleep".into(), "600".into()],
//!     ..Default::default()
//! };
//! let created = client.create(request).await?;
//! # Ok(())
//! # }
//! ```
//!
//! A call goes to one server. If that server is unreachable or unavailable, the call moves to the next, until it gets
//! a response or its deadline passes. A mutation is retried with the *same* request ID, so it takes effect once. A
//! refusal is final and is never retried. Concurrent mutations [share a stream](ClientBuilder::multiplex_writes).
//!
//! A node of an older release ignores request fields that it does not know. The client therefore sends a field only once
//! every control node supports it; see [`versions`].
//!
//! A secured cluster needs TLS, and a token or a client certificate:
//!
//! ```no_run
//! # fn example(token: String) -> Result<(), sandkeeper_client::ConfigError> {
//! let builder = sandkeeper_client::Client::builder().servers(["cn-1:7600"]);
//! let client = builder.ca_file("/etc/sandkeeper/tls/ca.crt").token(token).build()?;
//! # Ok(())
//! # }
//! ```
//!
//! Architecture invariant: the client depends only on the wire protocol. It knows nothing of the state machine, Raft
//! or placement.

mod blobs;
mod builder;
mod calls;
mod ceilings;
mod client;
mod duration;
mod error;
mod failure;
mod jwt_login;
pub mod lifetime;
mod retry;
mod shared_templates;
mod size;
mod streams;
mod task;
mod transport;
pub mod versions;
mod workload;

#[cfg(test)]
mod tests;

pub use blobs::{BlobDownload, UploadError, blob_digest};
pub use builder::{ClientBuilder, DEFAULT_DEADLINE};
pub use bytes::Bytes;
pub use calls::BuildFollower;
pub use ceilings::Ceilings;
pub use client::{Client, DEFAULT_UPLOAD_DEADLINE, Selection};
pub use duration::parse_duration;
pub use error::{ClientError, ConfigError, FieldViolation, Refusal, ServerFailure, ServerFailureKind};
pub use jwt_login::{JwtLogin, JwtLoginError};
pub use sandkeeper_proto::{Class, PRODUCT_VERSION, Reason, Retry, text, v1};
pub use sandkeeper_transport::tls::Dialer;
pub use shared_templates::split_template;
pub use size::parse_size;
pub use streams::backup::BackupStream;
pub use streams::create_stream::{CreateAnswer, CreateAnswers, CreateSender, CreateStream};
pub use streams::logs::LogStream;
pub use streams::volume_results::VolumeResultStream;
pub use streams::watch::Watch;
pub use tonic::Code;
pub use transport::metadata::{Middleware, WriteHook};
pub use workload::cell::{CellRecord, CellReport};
pub use workload::exec::{Exec, ExecEvent, ExecInput, ExecOutput, ExecTask};
pub use workload::file_batch::FileBatch;
pub use workload::files::{FileReader, FileWatch, FileWriter};
pub use workload::forward::{PortReader, PortWriter};
pub use workload::sockets::{Incoming, ListenAddress, Listener};
