//! The trace settings of `server`, `agent`, `gateway` and `dev`.

use anyhow::anyhow;
use clap::Args;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::parse;
use sandkeeper_telemetry::trace::{self, Endpoint};

use crate::settings::{Origins, SettingsFile};

/// The flags, variables and file keys.
#[derive(Args, Clone, Debug, Default)]
pub struct TraceArgs {
    /// Send OpenTelemetry traces to this collector over gRPC, such as `http://localhost:4317` [default:
    /// OTEL_EXPORTER_OTLP_ENDPOINT, or no traces]
    #[arg(
        long,
        env = "SANDKEEPER_OTLP_ENDPOINT",
        value_name = "URL",
        hide_env_values = true,
        help_heading = "Tracing"
    )]
    otlp_endpoint: Option<String>,
    /// Fraction of requests to trace, from 0 to 1 [default: OTEL_TRACES_SAMPLER, or 1]
    #[arg(long, env = "SANDKEEPER_TRACE_SAMPLE_RATIO", value_name = "RATIO", value_parser = parse::share, hide_env_values = true, help_heading = "Tracing")]
    trace_sample_ratio: Option<f64>,
}

impl TraceArgs {
    /// Takes the unset settings from the settings file.
    pub(crate) fn fill_from(&mut self, file: &mut SettingsFile) {
        file.text(&mut self.otlp_endpoint, "otlp_endpoint");
        file.value(&mut self.trace_sample_ratio, "trace_sample_ratio", parse::share);
    }

    /// Checks the URL. clap does not, because its error would repeat a URL that wrongly contains credentials.
    pub fn resolve(&self, origins: &Origins) -> Result<Traces, CliError> {
        let endpoint = self.otlp_endpoint.as_deref().map(str::parse::<Endpoint>).transpose();
        let endpoint = endpoint.map_err(|error| origins.error("otlp_endpoint", error))?;
        Ok(Traces { endpoint, sample_ratio: self.trace_sample_ratio })
    }
}

/// The checked settings.
#[derive(Clone, Debug)]
pub struct Traces {
    endpoint: Option<Endpoint>,
    sample_ratio: Option<f64>,
}

impl Traces {
    /// Starts exporting as the service `sandkeeper-COMMAND`. Call it after logging has started.
    pub fn start(&self, command: &str, instance: &str) -> Result<(), CliError> {
        let mut config = trace::Config::new(&format!("sandkeeper-{command}"), instance);
        config.endpoint.clone_from(&self.endpoint);
        config.sample_ratio = self.sample_ratio;
        Ok(trace::start(&config).map_err(|error| anyhow!("cannot export traces: {error}"))?)
    }

    /// The key and the value of each setting that is set.
    pub fn settings(&self) -> impl Iterator<Item = (&'static str, String)> {
        let endpoint = self.endpoint.as_ref().map(|endpoint| ("otlp_endpoint", endpoint.to_string()));
        endpoint.into_iter().chain(self.sample_ratio.map(|ratio| ("trace_sample_ratio", ratio.to_string())))
    }
}
