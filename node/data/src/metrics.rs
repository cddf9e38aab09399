//! The metrics of uploads, downloads, stores and their usage.

use glimpse_base::metrics::{Counter, Family, Gauge, Labels, set_counter, set_gauge, set_seconds};
use prometheus_client::encoding::EncodeLabelSet;

use crate::{plane::DataPlane, stores::named::NamedStore};

glimpse_base::metrics! {
    /// The metrics of a node's data plane.
    pub struct DataMetrics {
        upload_transfers: Gauge = "upload_transfers",
            "Uploads in progress";
        upload_open: Gauge = "upload_open",
            "Unfinished resumable uploads, whether or not they are receiving data";
        upload_finished: Counter = "upload_finished_total",
            "Uploads that made an image active";
        upload_failed: Counter = "upload_failed_total",
            "Uploads with valid request headers that failed because the registry rejected them, or because of the \
             data, the store or the client";
        upload_bytes: Counter = "upload_bytes_total",
            "Bytes of image data from uploads that were received completely";

        download_begun: Counter = "download_begun_total",
            "Downloads started, counted when the first chunk is available";
        download_left: Counter = "download_left_total",
            "Started downloads that the client aborted";
        download_broken: Counter = "download_broken_total",
            "Started downloads that the node aborted because the remaining data was unreadable or corrupt";
        download_bytes: Counter = "download_bytes_total",
            "Bytes of image data passed to client connections";

        cache_from_nodes: Counter = "cache_from_nodes_bytes_total",
            "Bytes fetched into the cache from other nodes, which had them cached or read them for the whole cluster";
        cache_to_nodes: Counter = "cache_to_nodes_bytes_total",
            "Bytes of chunks sent to other nodes";
        cache_unsaved_reads_age: Gauge = "cache_unsaved_reads_age_seconds",
            "Age of the oldest unsaved hit count or access time. It exceeds cache.stats_save_interval if the data \
             directory is not writable";

        store_read_places: Family<StoreLabel, Gauge> = "store_read_places",
            "Current limit on concurrent chunk reads from a store: cache.max_fills, or less while the store is slow \
             or failing";
        store_reads: Family<StoreLabel, Gauge> = "store_reads",
            "Chunk reads from a store that are in progress";
        store_up: Family<StoreLabel, Gauge> = "store_up",
            "1 if a store's server passed its last health probe, 0 if it did not respond or rejected the probe";
        store_calls: Family<CallLabels, Counter> = "store_calls_total",
            "Calls to a store, by operation: stat, get (open a range), read (one piece of it), put (start an \
             object), write (one piece of it), delete or list";
        store_failures: Family<CallLabels, Counter> = "store_failures_total",
            "Calls to a store that failed after all retries";
        store_seconds: Family<CallLabels, Counter<f64>> = "store_call_seconds_total",
            "Total time spent in calls to a store";
        store_bytes: Family<CallLabels, Counter> = "store_bytes_total",
            "Bytes of image data read from and written to a store";

        usage_used: Family<Labels, Gauge> = "usage_used_bytes",
            "Size of all copies in a store (with an empty node label), and in each node's part of it. For RBD, \
             what the pool stores";
        usage_disk: Family<Labels, Gauge> = "usage_disk_bytes",
            "What the copies in a store, and in each node's part of it, take on disk without their holes. Absent if \
             unknown";
        usage_free: Family<Labels, Gauge> = "usage_free_bytes",
            "Space that uploads can still use in a file store, and in each node's part of it. Absent if unknown";
        usage_full: Family<Labels, Gauge> = "usage_full_timestamp_seconds",
            "When a store or a node's part of it is expected to be full. Absent if it is not growing, or if unknown";
        usage_project: Family<Labels, Gauge> = "usage_project_bytes",
            "Stored bytes of each of the 20 largest projects, as their quota counts them. Needs the admin token";

        reaper_objects: Counter = "reaper_objects_total",
            "Objects of deleted images that the reaper removed from stores";
        purger_unremembered_keys: Counter = "purger_unremembered_keys_total",
            "Encryption keys of deleted images that were left behind because their deletion could not be queued \
             (workers.purger.max_secrets)";
        purger_left_keys: Counter = "purger_left_keys_total",
            "Encryption keys of deleted images that were left behind because they may belong to another project, the \
             key manager refused, or the purger gave up";
    }
}

/// The label of per-store metrics.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct StoreLabel {
    /// The store's configured name.
    pub store: String,
}

/// The labels of metrics about calls to a store.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct CallLabels {
    /// The name of the store.
    pub store: String,
    /// The kind of call.
    pub operation: &'static str,
}

impl DataMetrics {
    /// Reads the state of the uploads, the cache statistics and the stores, for a scrape.
    pub fn observe(&self, plane: &DataPlane) {
        set_gauge(&self.upload_transfers, plane.upload_slots.running());
        set_gauge(&self.upload_open, plane.staging.parts.count());
        let now = plane.registry.clock();
        let unsaved = plane.data.cached.unsaved_since().unwrap_or(now);
        set_gauge(&self.cache_unsaved_reads_age, now.since(unsaved).as_secs());
        for (name, store) in &plane.stores.by_name {
            self.observe_store(name, store);
        }
    }

    fn observe_store(&self, name: &str, named: &NamedStore) {
        let label = StoreLabel {
            store: name.to_owned(),
        };
        let (permits, taken) = named.reads.usage();
        set_gauge(&self.store_read_places.get_or_create(&label), permits);
        set_gauge(&self.store_reads.get_or_create(&label), taken);
        if named.store.capabilities().one_server {
            let is_up = named.health.check().is_ok();
            self.store_up.get_or_create(&label).set(is_up.into());
        }
        for (operation, reading) in named.meter.readings() {
            let store = name.to_owned();
            let labels = CallLabels { store, operation };
            set_counter(&self.store_calls.get_or_create(&labels), reading.calls);
            set_counter(
                &self.store_failures.get_or_create(&labels),
                reading.failures,
            );
            set_counter(&self.store_bytes.get_or_create(&labels), reading.bytes);
            let seconds = reading.time.as_secs_f64();
            set_seconds(&self.store_seconds.get_or_create(&labels), seconds);
        }
    }
}
