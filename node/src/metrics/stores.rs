//! Per-store metrics.

use std::sync::atomic::Ordering;

use prometheus_client::encoding::EncodeLabelSet;

use super::Metrics;
use crate::app::Stores;

/// The label of per-store metrics.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct StoreLabel {
    /// The store's configured name.
    store: String,
}

/// The labels of metrics about calls to a store.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct CallLabels {
    store: String,
    operation: &'static str,
}

impl Metrics {
    pub(super) fn observe_stores(&self, stores: &Stores) {
        for (name, named) in &stores.by_name {
            let label = StoreLabel {
                store: name.clone(),
            };
            let (places, taken) = named.reads.usage();
            for (family, value) in [
                (&self.store_read_places, places),
                (&self.store_reads, taken),
            ] {
                let value = i64::try_from(value).unwrap_or(i64::MAX);
                family.get_or_create(&label).set(value);
            }
            if named.store.capabilities().one_server {
                let is_up = named.health.check().is_ok();
                self.store_up.get_or_create(&label).set(is_up.into());
            }
            for (operation, reading) in named.meter.readings() {
                let store = name.clone();
                let labels = CallLabels { store, operation };
                for (family, value) in [
                    (&self.store_calls, reading.calls),
                    (&self.store_failures, reading.failures),
                    (&self.store_bytes, reading.bytes),
                ] {
                    let counter = family.get_or_create(&labels);
                    counter.inner().store(value, Ordering::Relaxed);
                }
                let seconds = reading.time.as_secs_f64().to_bits();
                let counter = self.store_seconds.get_or_create(&labels);
                counter.inner().store(seconds, Ordering::Relaxed);
            }
        }
    }
}
