//! The settings of traces, and the standard `OTEL_*` variables that the SDK does not read for us.

use std::fmt;
use std::str::FromStr;

use axum::http::Uri;
use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use sandkeeper_transport::tls::Dialer;

/// Why traces cannot be exported.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub(super) String);

/// The URL of a collector that receives OTLP over gRPC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    uses_tls: bool,
    /// `host:port`.
    pub(super) address: String,
}

impl FromStr for Endpoint {
    type Err = Error;

    /// The error does not repeat the text, which may contain a password.
    fn from_str(text: &str) -> Result<Self, Error> {
        let error = |problem: &str| Error(format!("{problem}; use a URL such as http://localhost:4317"));
        let uri: Uri = text.trim().parse().map_err(|_| error("the URL is invalid"))?;
        let (uses_tls, default_port) = match uri.scheme_str() {
            Some("http") => (false, 80),
            Some("https") => (true, 443),
            _ => return Err(error("the URL must start with http:// or https://")),
        };
        let authority = uri.authority().filter(|authority| !authority.host().is_empty());
        let authority = authority.ok_or_else(|| error("the URL has no host"))?;
        if authority.as_str().contains('@') {
            return Err(Error(
                "the URL must not contain credentials; set OTEL_EXPORTER_OTLP_HEADERS".to_owned(),
            ));
        }
        if uri.path() != "/" || uri.query().is_some() {
            return Err(error("the URL must not have a path, because traces are sent over gRPC"));
        }
        let port = match authority.port_u16() {
            Some(port) if port > 0 => port,
            None if authority.as_str() == authority.host() => default_port,
            _ => return Err(error("the port must be from 1 to 65535")),
        };
        Ok(Self { uses_tls, address: format!("{}:{port}", authority.host()) })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.uses_tls { "https" } else { "http" }, self.address)
    }
}

impl Endpoint {
    /// The endpoint that the `OTEL_*` variables name, if any.
    pub(super) fn from_environment() -> Result<Option<Self>, Error> {
        let Some(Variable { name, value: text }) = exporter_variable("ENDPOINT") else { return Ok(None) };
        let exporters = variable("OTEL_TRACES_EXPORTER");
        if exporters.is_some_and(|names| !names.split(',').any(|name| name.trim() == "otlp")) {
            return Ok(None);
        }
        if let Some(Variable { name, value: protocol }) = exporter_variable("PROTOCOL")
            && protocol != "grpc"
        {
            return Err(Error(format!("{name} is {protocol:?}, but only grpc is supported")));
        }
        text.parse().map(Some).map_err(|error| Error(format!("{name}: {error}")))
    }

    /// Reads the certificates that the variables name, or else the system's roots.
    pub(super) fn dialer(&self) -> Result<Dialer, Error> {
        if !self.uses_tls {
            return Ok(Dialer::default());
        }
        let read = |suffix: &str| {
            let contents = exporter_variable(suffix).map(|Variable { name, value: path }| {
                std::fs::read_to_string(&path)
                    .map_err(|error| Error(format!("{name}: cannot read {path}: {error}")))
            });
            contents.transpose()
        };
        let ca = read("CERTIFICATE")?;
        let certificate = read("CLIENT_CERTIFICATE")?;
        let key = read("CLIENT_KEY")?;
        if certificate.is_some() != key.is_some() {
            let problem = "set both OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY";
            return Err(Error(problem.to_owned()));
        }
        Dialer::client(ca.as_deref(), certificate.as_deref().zip(key.as_deref()))
            .map_err(|error| Error(format!("the certificates for the collector are unusable: {error}")))
    }
}

/// The trace settings of a process.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// Where spans go. `None`: where the `OTEL_*` variables say, or nowhere.
    pub endpoint: Option<Endpoint>,
    /// The fraction of new traces to record. `None`: what `OTEL_TRACES_SAMPLER` says, or all.
    pub sample_ratio: Option<f64>,
    service: String,
    instance: String,
}

impl Config {
    /// The default settings for a process with this `service.name` and `service.instance.id`.
    pub fn new(service: &str, instance: &str) -> Self {
        Self {
            endpoint: None,
            sample_ratio: None,
            service: service.to_owned(),
            instance: instance.to_owned(),
        }
    }

    /// Describes the process. The variables override our attributes.
    pub(super) fn resource(&self) -> Resource {
        Resource::builder_empty()
            .with_service_name(self.service.clone())
            .with_attribute(KeyValue::new("service.instance.id", self.instance.clone()))
            .with_attribute(KeyValue::new("service.version", sandkeeper_proto::PRODUCT_VERSION))
            .with_detector(Box::new(TelemetryResourceDetector))
            .with_detector(Box::new(EnvResourceDetector::new()))
            .with_attributes(variable("OTEL_SERVICE_NAME").map(|name| KeyValue::new("service.name", name)))
            .build()
    }
}

/// An empty variable counts as unset.
pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// A variable that is set.
pub(super) struct Variable {
    name: String,
    pub(super) value: String,
}

/// An exporter's variable. The one for traces overrides the general one.
pub(super) fn exporter_variable(suffix: &str) -> Option<Variable> {
    let names = ["TRACES_", ""].map(|signal| format!("OTEL_EXPORTER_OTLP_{signal}{suffix}"));
    names.into_iter().find_map(|name| variable(&name).map(|value| Variable { name, value }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_a_url_with_only_a_host_and_a_port() {
        let parsed = |text: &str| match text.parse::<Endpoint>() {
            Ok(endpoint) => endpoint.to_string(),
            Err(error) => error.to_string(),
        };
        assert_eq!(parsed("http://[::1]:4317/"), "http://[::1]:4317");
        assert_eq!(parsed("https://collector"), "https://collector:443");
        for (text, problem) in [
            ("localhost:4317", "must start with http://"),
            ("", "invalid"),
            ("http://localhost:4318/v1/traces", "must not have a path"),
            ("http://localhost:0", "port"),
            ("http://localhost:65536", "such as http://localhost:4317"),
            ("https://me:hunter2@collector", "must not contain credentials"),
        ] {
            assert!(parsed(text).contains(problem) && !parsed(text).contains("hunter2"), "{}", parsed(text));
        }
    }
}
