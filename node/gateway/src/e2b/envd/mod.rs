//! The routes of envd, the daemon that E2B's SDKs expect inside a sandbox. The gateway serves them through the gRPC API.

mod access;
mod connect;
mod files;
mod process;

use axum::Router;

use crate::gateway::Gateway;

pub(crate) fn routes() -> Router<Gateway> {
    process::routes().merge(files::routes())
}
