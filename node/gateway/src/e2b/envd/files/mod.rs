//! Files and watches.

use axum::Router;

use crate::gateway::Gateway;

pub(super) fn routes() -> Router<Gateway> {
    Router::new()
}
