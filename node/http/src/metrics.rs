//! The metrics that nodes and edges share: those of their API listener and transfers, their cache and their process.

mod cache;
mod disks;
mod process;
mod requests;

use glimpse_base::metrics::{Counter, Family, Gauge, ReasonLabel, set_gauge};

pub use self::{
    cache::CacheMetrics,
    disks::{DiskLabel, DiskMetrics},
    process::ProcessMetrics,
    requests::{RequestLabels, RequestMetrics, RequestRecorder, RouteLabel},
};
use crate::{overload_queue::OverloadQueue, slots::Slots};

glimpse_base::metrics! {
    /// The metrics of the connections to the API listener.
    pub struct ConnectionMetrics {
        http_connections: Gauge = "http_connections",
            "Open API connections";
        http_accepted_connections: Counter = "http_accepted_connections_total",
            "Accepted API connections";
        http_refused_connections: Counter = "http_refused_connections_total",
            "API connections that got 503 or were dropped because of limits.connections or \
             limits.connections_per_peer";
        http_failed_connections: Counter = "http_failed_connections_total",
            "API connections that ended with an error: interrupted, timed out, too slow or not valid HTTP";
        http_received_bytes: Counter = "http_received_bytes_total",
            "Bytes read from API connections, including headers";
        http_sent_bytes: Counter = "http_sent_bytes_total",
            "Bytes written to API connections, including headers";
    }
}

glimpse_base::metrics! {
    /// The metrics of transfers that both nodes and edges count.
    pub struct TransferMetrics {
        http_waiting_transfers: Family<ReasonLabel, Gauge> = "http_waiting_transfers",
            "Transfers that wait for their turn, by reason: upload_limit or download_limit (of the node or the \
             project), or overload (limits.max_scheduling_delay)",
            zero: ["upload_limit", "download_limit", "overload"].map(|reason| ReasonLabel { reason });
        download_transfers: Gauge = "download_transfers",
            "Downloads in progress";
        download_refused: Family<ReasonLabel, Counter> = "download_refused_total",
            "Downloads that got 503, by reason: slots (the queue for the concurrency limit is full, or the node is \
             stopping), overload (the queue for limits.max_scheduling_delay is full), unreadable (the first chunk \
             could not be read), cache (no space for the first chunk) or manifest (it is lost, and no store has the \
             data to rebuild it)",
            zero: ["slots", "overload", "unreadable", "cache", "manifest"].map(|reason| ReasonLabel { reason });
        delta_reused: Counter = "delta_reused_bytes_total",
            "Bytes of received chunks that were copied from a base image instead of being transferred, before \
             compression";
        delta_fallbacks: Counter = "delta_fallbacks_total",
            "Received chunks that could not be rebuilt from their block delta, and are transferred whole instead";
    }
}

impl TransferMetrics {
    /// Reads the numbers of running and waiting transfers, for a scrape.
    pub fn observe(&self, waiting_uploads: usize, downloads: &Slots, overload: &OverloadQueue) {
        set_gauge(&self.download_transfers, downloads.running());
        for (reason, count) in [
            ("upload_limit", waiting_uploads),
            ("download_limit", downloads.waiting()),
            ("overload", overload.waiting()),
        ] {
            let label = ReasonLabel { reason };
            set_gauge(&self.http_waiting_transfers.get_or_create(&label), count);
        }
    }

    /// Counts one refused download.
    pub fn refuse_download(&self, reason: &'static str) {
        self.download_refused
            .get_or_create(&ReasonLabel { reason })
            .inc();
    }
}
