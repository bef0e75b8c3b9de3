//! Serves metrics in the format that the client accepts: OpenMetrics, or the Prometheus text format.

use std::fmt::Display;

use axum::http::header::{ACCEPT, CONTENT_TYPE, VARY};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The response to `GET /metrics` with these request headers. `encoded` is OpenMetrics.
pub fn respond(request: &HeaderMap, encoded: Result<String, impl Display>) -> Response {
    let (content_type, body) = match encoded {
        Ok(text) if wants_openmetrics(request) => (OPENMETRICS, text),
        Ok(text) => (PROMETHEUS_TEXT, to_prometheus_text(&text)),
        Err(error) => {
            let message = format!("cannot encode the metrics: {error}\n");
            return (StatusCode::INTERNAL_SERVER_ERROR, message).into_response();
        }
    };
    ([(CONTENT_TYPE, content_type), (VARY, "accept")], body).into_response()
}

/// A client without an `Accept` header gets the format of release 0.1.0. curl sends `*/*`, and gets what promtool parses.
fn wants_openmetrics(request: &HeaderMap) -> bool {
    let mut values = request.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    !request.contains_key(ACCEPT) || values.any(|value| value.contains("application/openmetrics-text"))
}

/// The samples are the same in both formats. The text format names a counter's family with its `_total`, and reserves
/// that suffix for counters, so a gauge that has it becomes `untyped`.
fn to_prometheus_text(openmetrics: &str) -> String {
    let mut text = String::with_capacity(openmetrics.len() + openmetrics.len() / 16);
    let mut help = "";
    for line in openmetrics.lines() {
        let descriptor = |prefix: &str| line.strip_prefix(prefix).and_then(|rest| rest.split_once(' '));
        if let Some((_, description)) = descriptor("# HELP ") {
            help = description;
        } else if let Some((name, kind)) = descriptor("# TYPE ") {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                _ if name.ends_with("_total") => ("", "untyped"),
                _ => ("", kind),
            };
            text.extend(["# HELP ", name, suffix, " ", help, "\n# TYPE ", name, suffix, " ", kind, "\n"]);
        } else {
            // `# EOF` is a comment in the text format.
            text.extend([line, "\n"]);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_format_differs_only_in_its_descriptors() {
        let openmetrics = "# HELP a Calls.\n# TYPE a counter\na_total 1\n\
            # HELP b_total Slots.\n# TYPE b_total gauge\nb_total{c=\"d\"} 2\n\
            # HELP e Two words.\n# TYPE e gauge\ne 3\n# EOF\n";
        let expected = "# HELP a_total Calls.\n# TYPE a_total counter\na_total 1\n\
            # HELP b_total Slots.\n# TYPE b_total untyped\nb_total{c=\"d\"} 2\n\
            # HELP e Two words.\n# TYPE e gauge\ne 3\n# EOF\n";
        assert_eq!(to_prometheus_text(openmetrics), expected);
    }

    #[test]
    fn the_accept_header_selects_the_format() {
        let prometheus = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5";
        for (accept, expected) in [
            (None, OPENMETRICS),
            (Some(prometheus), OPENMETRICS),
            (Some("*/*"), PROMETHEUS_TEXT),
            (Some("text/plain"), PROMETHEUS_TEXT),
        ] {
            let request: HeaderMap = accept.iter().map(|value| (ACCEPT, value.parse().unwrap())).collect();
            let response = respond(&request, Ok::<_, String>(String::new()));
            assert_eq!(response.headers()[CONTENT_TYPE], expected, "{accept:?}");
        }
    }
}
