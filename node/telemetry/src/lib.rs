//! Metrics endpoints and OpenTelemetry traces, shared by control nodes, agents and gateways.
