//! Judge0's API under `/judge0`.
//!
//! A submission is a job with one case for each run, and its token is the job's id. The job's attachment holds the
//! attributes of the request, so any gateway can serve any token.

mod archive;
mod attachment;
mod attributes;
mod body;
mod call;
mod callbacks;
mod create;
mod edition;
mod error;
mod info;
mod job;
mod scratch;
mod status;
mod submissions;
mod view;

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_MAX_AGE,
};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};

use self::call::Call;
use self::callbacks::Callbacks;
use self::edition::Edition;
use crate::gateway::Gateway;

pub(crate) fn routes(gateway: &Gateway) -> Router<Gateway> {
    let table = [
        ("submissions", get(submissions::list).post(create::one)),
        ("submissions/batch", get(submissions::batch).post(create::batch)),
        ("submissions/{token}", get(submissions::get).delete(submissions::delete)),
        ("languages", get(info::languages)),
        ("languages/all", get(info::languages)),
        ("languages/{id}", get(info::language)),
        ("statuses", get(info::statuses)),
        ("config_info", get(info::config)),
        ("about", get(info::about)),
        ("version", get(info::version)),
        ("workers", get(info::workers)),
        ("authenticate", post(|_: Call| async {})),
        ("authorize", post(submissions::authorize)),
    ];
    let mut router = Router::new();
    for (path, methods) in table {
        let methods = methods.options(preflight);
        for prefix in Edition::ALL.map(Edition::prefix) {
            // Judge0's documentation writes some paths with a final slash.
            for end in ["", "/"] {
                router = router.route(&format!("{prefix}{path}{end}"), methods.clone());
            }
        }
    }
    router.route_layer(Extension(Callbacks::start(gateway))).route_layer(map_response(for_any_origin))
}

async fn preflight() -> impl IntoResponse {
    [
        (ACCESS_CONTROL_ALLOW_METHODS, "GET, POST, DELETE"),
        (ACCESS_CONTROL_ALLOW_HEADERS, "*, Authorization"),
        (ACCESS_CONTROL_MAX_AGE, "7200"),
    ]
}

/// Every route demands a token, and a browser never adds one by itself. A page therefore gains nothing without a token.
async fn for_any_origin(response: Response) -> impl IntoResponse {
    ([(ACCESS_CONTROL_ALLOW_ORIGIN, "*")], response)
}
