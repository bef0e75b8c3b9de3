//! Judge jobs under `/sandbox`.

use utoipa_axum::router::OpenApiRouter;

use crate::gateway::Gateway;

pub(crate) fn routes() -> OpenApiRouter<Gateway> {
    OpenApiRouter::new()
}
