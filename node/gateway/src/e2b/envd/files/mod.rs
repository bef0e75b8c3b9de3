//! envd's filesystem service and its route `/files`, on top of `FileService`.

mod calls;
mod content;
mod entry;
mod multipart;
mod search;
mod signature;
mod target;
mod watch;
mod words;
mod writer;

use axum::Router;
use axum::routing::{get, post};

use crate::gateway::Gateway;

pub(super) fn routes() -> Router<Gateway> {
    Router::new()
        .route("/files", get(content::read).post(content::write))
        .route("/filesystem.Filesystem/Stat", post(calls::stat))
        .route("/filesystem.Filesystem/ListDir", post(calls::list))
        .route("/filesystem.Filesystem/MakeDir", post(calls::make_directory))
        .route("/filesystem.Filesystem/Move", post(calls::rename))
        .route("/filesystem.Filesystem/Remove", post(calls::remove))
        .route("/filesystem.Filesystem/WatchDir", post(watch::stream))
        .route("/filesystem.Filesystem/CreateWatcher", post(watch::create))
        .route("/filesystem.Filesystem/GetWatcherEvents", post(watch::poll))
        .route("/filesystem.Filesystem/RemoveWatcher", post(watch::remove))
}

/// For the gateway's own host name, where the SDKs' signed URLs lead if `E2B_SANDBOX_URL` is set.
pub(crate) fn unaddressed_routes() -> Router<Gateway> {
    Router::new().route("/files", get(content::read).post(content::write))
}
