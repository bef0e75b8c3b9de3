//! The web console: static files that call the REST API from the browser.
//!
//! The files in `assets/` are served as they are written. They contain no data, so they need no token.

use axum::Router;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_FRAME_OPTIONS,
};
use axum::response::{IntoResponse, Response};
use axum::routing::get;

use crate::gateway::Gateway;

/// Allows only the gateway's own files and API. With `trusted-types 'none'`, browsers refuse to parse any string as markup.
/// The terminal generates styles. A form opens a preview, which may redirect anywhere.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action http: https:; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! embed {
    ($($name:literal,)*) => {
        &[$(($name, include_str!(concat!("assets/", $name)))),*]
    };
}

/// The name and content of each file below `/console/`.
const ASSETS: &[(&str, &str)] = embed![
    "api.js",
    "base.css",
    "chart.js",
    "dialog.js",
    "dom.js",
    "feed.js",
    "format.js",
    "icon.svg",
    "layout.css",
    "links.js",
    "main.js",
    "output.js",
    "pager.js",
    "problems.js",
    "providers.js",
    "sandbox.css",
    "session.js",
    "status.js",
    "tasks.js",
    "views/agents.js",
    "views/builds.js",
    "views/collection.js",
    "views/create.js",
    "views/devices.js",
    "views/events.js",
    "views/jobs.js",
    "views/list.js",
    "views/members.js",
    "views/namespaces.js",
    "views/overview.js",
    "views/sandbox/actions.js",
    "views/sandbox/activity.js",
    "views/sandbox/command.js",
    "views/sandbox/egress.js",
    "views/sandbox/files.js",
    "views/sandbox/graphs.js",
    "views/sandbox/logs.js",
    "views/sandbox/page.js",
    "views/sandbox/parked.js",
    "views/sandbox/phase.js",
    "views/sandbox/previews.js",
    "views/sandbox/processes.js",
    "views/sandbox/shell.js",
    "views/sandbox/tabs.js",
    "views/sandbox/terminal.js",
    "views/shell.js",
    "views/sign-in.js",
    "views/storage.js",
    "views/templates.js",
    "views/tokens.js",
    "views/usage.js",
    "widgets.js",
    "xterm/LICENSE",
    "xterm/LICENSE.addon-fit",
    "xterm/addon-fit.mjs",
    "xterm/xterm.css",
    "xterm/xterm.mjs",
];

pub(crate) fn routes() -> Router<Gateway> {
    let index =
        Router::new().route("/", get(|| async { respond("index.html", include_str!("assets/index.html")) }));
    ASSETS.iter().fold(index, |routes, &(name, content)| {
        routes.route(&format!("/console/{name}"), get(move || async move { respond(name, content) }))
    })
}

fn respond(name: &str, content: &'static str) -> Response {
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("js" | "mjs") => "text/javascript; charset=utf-8",
        _ => "text/plain; charset=utf-8",
    };
    let headers = [
        (CONTENT_TYPE, content_type),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_FRAME_OPTIONS, "DENY"),
        (REFERRER_POLICY, "no-referrer"),
        // A browser must not mix the files of two releases.
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, content).into_response()
}
