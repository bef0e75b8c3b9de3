//! E2B's REST API: sandboxes, snapshots and volumes.

use axum::Router;

use crate::gateway::Gateway;

pub(crate) fn routes() -> Router<Gateway> {
    Router::new()
}
