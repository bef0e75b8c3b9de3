//! Volumes and their files.

mod content;
pub(super) mod holder;
mod id;
mod manage;

use axum::Router;
use axum::routing::get;

use crate::gateway::Gateway;

pub(super) fn routes() -> Router<Gateway> {
    Router::new()
        .route("/volumes", get(manage::list).post(manage::create))
        .route("/volumes/{id}", get(manage::get).delete(manage::delete))
        .route("/volumecontent/{id}/file", get(content::read).put(content::write))
        .route("/volumecontent/{id}/dir", get(content::list).post(content::make_directory))
        .route("/volumecontent/{id}/path", get(content::stat).patch(content::update).delete(content::remove))
}
