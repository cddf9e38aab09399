//! How a crate declares and exports its metrics.
//!
//! Each crate declares a [`Group`] of the metrics that it counts with [`metrics!`](crate::metrics!), and gets it from
//! the [`Metrics`] of its node or edge. Names have the form `<part>_<noun>_<unit>`, and counters end in `_total`.
//! Events are counted where they happen. Values that a component tracks anyway are read at each scrape, by the
//! group's `observe`.

mod histogram;

use std::{
    any::Any,
    hash::Hash,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use parking_lot::RwLock;
pub use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};
use prometheus_client::{
    encoding::{EncodeLabelSet, EncodeMetric, text},
    metrics::MetricType,
    registry::{Metric, Registry},
};

pub use self::histogram::Histogram;

/// Declares a [`Group`] from a list of `field: type = "name", "help";`. The fields are as
/// visible as the struct.
///
/// A family may add `, zero: label_sets` after its help. Those series are exported as 0 from the start, so that a rate
/// over them includes the first event.
#[macro_export]
macro_rules! metrics {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $group:ident {
            $($field:ident: $kind:ty = $name:literal, $help:literal $(, zero: $zero:expr)?;)*
        }
    ) => {
        $(#[$attribute])*
        #[derive(Debug)]
        $visibility struct $group {
            $(#[doc = $help] $visibility $field: $kind,)*
        }

        impl $crate::metrics::Group for $group {
            fn register(registered: &mut $crate::metrics::Registered) -> Self {
                Self {
                    $($field: {
                        let metric: $kind = registered.add($name, $help);
                        $(for labels in $zero {
                            drop(metric.get_or_create(&labels));
                        })?
                        metric
                    },)*
                }
            }
        }
    };
}

/// A struct of related metrics. Counters and gauges are atomics, so they are cheap to update from any thread.
pub trait Group: Any + Send + Sync {
    /// Creates the metrics and adds them to `registered`.
    fn register(registered: &mut Registered) -> Self;
}

/// The groups of metrics that one node or edge exports.
#[derive(Debug, Default)]
pub struct Metrics(RwLock<Registered>);

impl Metrics {
    /// Returns the group `G`, and registers it on first use. This takes a lock, so code that runs for every request
    /// should keep the result.
    pub fn group<G: Group>(&self) -> Arc<G> {
        if let Some(group) = self.0.read().find() {
            return group;
        }
        let mut registered = self.0.write();
        // Another thread may have registered the group between the two locks.
        if let Some(group) = registered.find() {
            return group;
        }
        let group = Arc::new(G::register(&mut registered));
        registered.groups.push(Arc::<G>::clone(&group));
        group
    }

    /// Encodes all metrics in the OpenMetrics text format.
    pub fn encode(&self) -> String {
        let mut out = String::with_capacity(16 << 10);
        // Writing to a string does not fail.
        let _ = text::encode(&mut out, &self.0.read().registry);
        out
    }

    /// Returns the descriptions of all metrics.
    pub fn descriptions(&self) -> Vec<Description> {
        self.0.read().descriptions.clone()
    }
}

/// The contents of [`Metrics`], to which a [`Group`] adds itself.
#[derive(Debug, Default)]
pub struct Registered {
    groups: Vec<Arc<dyn Any + Send + Sync>>,
    registry: Registry,
    descriptions: Vec<Description>,
}

impl Registered {
    /// Creates and registers one metric.
    pub fn add<M: NewMetric + Metric + Clone>(
        &mut self,
        name: &'static str,
        help: &'static str,
    ) -> M {
        let metric = M::new_metric();
        let kind = match EncodeMetric::metric_type(&metric) {
            MetricType::Counter => "counter",
            MetricType::Gauge => "gauge",
            MetricType::Histogram => "histogram",
            MetricType::Info | MetricType::Unknown => "unknown",
        };
        // The library appends `_total` to counter names itself, and a full stop to the help text.
        let bare = name.strip_suffix("_total").unwrap_or(name);
        self.registry.register(bare, help, metric.clone());
        self.descriptions.push(Description { name, kind, help });
        metric
    }

    fn find<G: Group>(&self) -> Option<Arc<G>> {
        let group = self.groups.iter().find(|group| group.is::<G>())?;
        Arc::clone(group).downcast().ok()
    }
}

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

/// Constructs a metric in its initial state.
pub trait NewMetric {
    /// Returns the metric with no events recorded.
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
        Self::default()
    }
}

impl<L: Clone + Hash + Eq, M: NewMetric> NewMetric for Family<L, M> {
    fn new_metric() -> Self {
        Self::new_with_constructor(M::new_metric)
    }
}

/// Pairs of a label's name and its value, for a family whose series do not all have the same labels, or whose labels
/// need no struct.
pub type Labels = Vec<(&'static str, String)>;

/// A label for why a request was refused or failed.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ReasonLabel {
    /// The reason, from a small fixed set.
    pub reason: &'static str,
}

/// A label for the state of the counted things.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct StateLabel {
    /// The state, from a small fixed set.
    pub state: &'static str,
}

/// A label for the outcome of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct OutcomeLabel {
    /// The outcome, from a small fixed set.
    pub outcome: &'static str,
}

/// Replaces the characters that would break a label's value, because the encoder does not escape them.
pub fn label_value(text: &str) -> String {
    text.replace(['"', '\\', '\n'], "_")
}

/// Sets a gauge to an unsigned value, saturating at `i64::MAX`.
pub fn set_gauge(gauge: &Gauge, value: impl TryInto<i64>) {
    gauge.set(value.try_into().unwrap_or(i64::MAX));
}

/// Sets a counter to a total that another component keeps.
pub fn set_counter(counter: &Counter, total: u64) {
    counter.inner().store(total, Ordering::Relaxed);
}

/// Sets a counter of seconds to a total that another component keeps.
pub fn set_seconds(counter: &Counter<f64>, total: f64) {
    counter.inner().store(total.to_bits(), Ordering::Relaxed);
}

/// Converts a duration to whole milliseconds, saturating at `u64::MAX`.
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    crate::metrics! {
        struct Example {
            refused: Family<ReasonLabel, Counter> = "example_refused_total",
                "Refused examples",
                zero: [ReasonLabel { reason: "slots" }];
            open: Gauge = "example_open",
                "Open examples";
        }
    }

    #[test]
    fn group_is_registered_once_and_shared() {
        let metrics = Metrics::default();
        metrics.group::<Example>().open.inc();
        metrics.group::<Example>().open.inc();
        let label = ReasonLabel { reason: "cache" };
        let example = metrics.group::<Example>();
        example.refused.get_or_create(&label).inc();

        assert_eq!(metrics.descriptions().len(), 2);
        let text = metrics.encode();
        for line in [
            r#"example_refused_total{reason="slots"} 0"#,
            r#"example_refused_total{reason="cache"} 1"#,
            "example_open 2",
        ] {
            assert!(
                text.lines().any(|have| have == line),
                "{line} not in\n{text}"
            );
        }
    }
}
