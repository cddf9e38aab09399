//! Converts the options of oslo.middleware's OpenTelemetry filter, which Glance's pipelines have since 2027.1.

use toml::Value;

use super::{
    draft::{Draft, format_group_and_option},
    options::Options,
    types::ValueError,
};

pub(super) const GROUP: &str = "oslo_middleware_tracing";

/// Sends the node's traces to Glance's collector, if Glance sends any.
pub(super) fn convert_tracing(options: &Options, draft: &mut Draft) {
    if !options.is_true(GROUP, "enabled") {
        return;
    }
    let source = |name| format_group_and_option(GROUP, name);
    if options.get_or(GROUP, "otlp_protocol", "") == "grpc" {
        let why = "Glimpse sends traces only over HTTP; set tracing.endpoint";
        return draft.report_lost_option(source("otlp_protocol"), why);
    }

    // Glance's defaults differ from the node's, so they are set too.
    for (name, default, key) in [
        ("otlp_endpoint", "http://localhost:4318", "tracing.endpoint"),
        ("service_name", "glance-api", "tracing.service_name"),
    ] {
        draft.set(key, options.get_or(GROUP, name, default), &source(name));
    }
    let ratio = options.get_or(GROUP, "sampling_rate", "1").parse();
    let ratio = ratio
        .map(Value::Float)
        .map_err(|_| ValueError::Expected("a number"));
    draft.set_converted("tracing.sample_ratio", ratio, &source("sampling_rate"));
}
