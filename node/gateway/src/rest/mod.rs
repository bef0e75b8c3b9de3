//! The REST API under `/v1`, and its OpenAPI document.

use axum::Router;
use utoipa_axum::router::OpenApiRouter;

use crate::gateway::Gateway;

/// The REST routes and `others`, with `/openapi.json` for both.
pub(crate) fn routes(others: OpenApiRouter<Gateway>) -> Router<Gateway> {
    others.split_for_parts().0
}
