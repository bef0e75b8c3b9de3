//! The web console.

use axum::Router;

use crate::gateway::Gateway;

pub(crate) fn routes() -> Router<Gateway> {
    Router::new()
}
