//! The routes of envd, the daemon that E2B's SDKs expect inside a sandbox. The gateway serves them through the gRPC API.

mod access;
mod connect;
mod envelope;
mod files;
mod home;
mod process;

use axum::Router;
use axum::middleware::from_fn;

pub(crate) use self::files::unaddressed_routes;
use crate::gateway::Gateway;

pub(crate) fn routes() -> Router<Gateway> {
    process::routes().merge(files::routes()).layer(from_fn(connect::enforce_protocol))
}
