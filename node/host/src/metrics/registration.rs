//! The `metrics!` macro, which turns the list of metrics into a struct, and the code that registers each metric.

use prometheus_client::{
    encoding::EncodeMetric,
    metrics::{MetricType, counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::{Metric, Registry},
};

/// Histogram bucket boundaries in seconds, ranging from a metadata read to a large transfer.
const DURATION_BUCKETS: [f64; 14] = [
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 30.0, 120.0, 600.0,
];

/// The documentation of one metric.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Description {
    /// The name as it appears in a scrape.
    pub name: &'static str,
    /// The metric type: `counter`, `gauge` or `histogram`.
    pub kind: &'static str,
    /// The help text.
    pub help: &'static str,
}

/// Generates the metrics struct, its registration and its descriptions from one list of `field: type = "name", "help"`.
macro_rules! metrics {
    ($($(#[$attribute:meta])* $visibility:vis $field:ident: $kind:ty = $name:literal, $help:literal;)*) => {
        /// The metrics of one node. Counters and gauges are atomics, so they are cheap to update from any thread.
        #[derive(Debug)]
        pub struct Metrics {
            $(#[doc = $help] $(#[$attribute])* $visibility $field: $kind,)*
            registry: Registry,
            descriptions: Vec<Description>,
            request_series: recording::RequestSeries,
        }

        impl Default for Metrics {
            fn default() -> Self {
                let mut registry = Registry::default();
                let mut descriptions = Vec::new();
                $(let $field = <$kind as NewMetric>::new_metric();
                register(&mut registry, &mut descriptions, $name, $help, &$field);)*
                Self {
                    $($field,)*
                    registry,
                    descriptions,
                    request_series: recording::RequestSeries::default(),
                }
            }
        }
    };
}

pub(super) use metrics;

/// Constructs a metric in its initial state.
pub(super) trait NewMetric {
    fn new_metric() -> Self;
}

impl NewMetric for Counter {
    fn new_metric() -> Self {
        Self::default()
    }
}

impl NewMetric for Counter<f64> {
    fn new_metric() -> Self {
        Self::default()
    }
}

impl NewMetric for Gauge {
    fn new_metric() -> Self {
        Self::default()
    }
}

impl NewMetric for Histogram {
    fn new_metric() -> Self {
        Self::new(DURATION_BUCKETS)
    }
}

impl<L: Clone + std::hash::Hash + Eq, M: NewMetric> NewMetric for Family<L, M> {
    fn new_metric() -> Self {
        Self::new_with_constructor(M::new_metric)
    }
}

/// Adds a metric to the registry, and its description to `descriptions`.
pub(super) fn register<M: Metric + Clone>(
    registry: &mut Registry,
    descriptions: &mut Vec<Description>,
    name: &'static str,
    help: &'static str,
    metric: &M,
) {
    let kind = match EncodeMetric::metric_type(metric) {
        MetricType::Counter => "counter",
        MetricType::Gauge => "gauge",
        MetricType::Histogram => "histogram",
        MetricType::Info | MetricType::Unknown => "unknown",
    };
    // The library appends `_total` to counter names itself, and a full stop to the help text.
    let bare = name.strip_suffix("_total").unwrap_or(name);
    registry.register(bare, help, metric.clone());
    descriptions.push(Description { name, kind, help });
}
