//! The metrics of Nova's image cache.

use glimpse_base::metrics::{Counter, Family, Gauge, Labels, StateLabel};

glimpse_base::metrics! {
    /// The metrics of `[edge.nova]`.
    pub struct NovaMetrics {
        nova_images: Family<StateLabel, Gauge> = "edge_nova_images",
            "Images of `[edge.nova]` by state: lazy, filling, complete, seeding, seeded, waiting, withdrawn, \
             foreign, skipped or failed";
        nova_disk: Gauge = "edge_nova_disk_bytes",
            "Disk space of the edge's files in Nova's instances directory, which counts against edge.nova.budget";
        nova_mounted: Gauge = "edge_nova_mounted",
            "1 while the mount for lazy images is running";
        nova_problems: Gauge = "edge_nova_problems",
            "Problems that keep the edge from offering images to Nova. `glimpse doctor` lists them";
        nova_updates: Counter = "edge_nova_updates_total",
            "Times that the edge has compared Nova's image cache with the selected images";
        nova_scans: Counter = "edge_nova_scans_total",
            "Times that the edge has read all links in Nova's image cache";
        nova_boots: Counter = "edge_nova_boots_total",
            "Boots from lazy images. Boots of one image within two minutes count as one";
        nova_read_wait: Counter<f64> = "edge_nova_read_wait_seconds_total",
            "Time that reads of lazy images waited for the edge";
        nova_longest_read_wait: Gauge = "edge_nova_longest_read_wait_seconds",
            "How long the oldest waiting read of a lazy image has waited for this edge";
        nova_affected_instances: Family<Labels, Gauge> = "edge_nova_affected_instances",
            "1 for each Nova instance (server) whose lazy image the edge cannot supply, by state: waiting, refused \
             or lost",
            zero: ["waiting", "refused", "lost"].map(|state| vec![("state", state.to_owned())]);
        nova_read_wait_bytes: Counter = "edge_nova_read_wait_bytes_total",
            "Bytes of the chunks that reads of lazy images waited for";
    }
}
