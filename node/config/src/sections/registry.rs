//! `[registry]`: the metadata backend, which is either the replicated log with its tables or a database.

use std::{path::PathBuf, time::Duration};

use glimpse_base::{Secret, values};

glimpse_base::section! {
    /// The `[registry]` section of the configuration.
    pub struct RegistryConfig {
        /// "replicated" uses Raft in the data directory. "sqlite" and "mysql" (also MariaDB, Galera) use a database
        /// that Glance may share.
        pub kind: String = "replicated".to_owned(), key "type" => common;
        /// Like Glance's `[database] connection`: `mysql://glance@db/glance?ssl_ca=/etc/ca.pem` or
        /// `sqlite:////var/glance.db`.
        pub url: Secret => common;
        /// File with the password for `url` and `read_url`.
        pub password_file: Option<PathBuf>, with "values::optional_path" => common;
        /// URL of a replica for reads, which are stale by its lag.
        pub read_url: Secret;
        /// File with Glance's `metadata_encryption_key`, if any.
        pub encryption_key_file: Option<PathBuf>, with "values::optional_path";
        /// On Galera, make reads wait for other servers' commits (`wsrep_sync_wait`).
        pub causal_reads: bool = true;
        /// Maximum transaction retries, within `timeout`, after a deadlock, failed certification or lost connection.
        pub retries: u32 = 50;
        /// Maximum delay before a transaction is retried.
        pub retry_interval: Duration = Duration::from_millis(500), with "values::duration";
        /// How often an idle node polls the database for changes.
        pub poll_interval: Duration = Duration::from_secs(1), with "values::duration"
            => require(|interval| !interval.is_zero(), "must not be 0");
        /// Records per database query. One transaction applies six pages of Glance's changes.
        // A query binds one SQL parameter per record, or up to three in SQLite.
        pub page: usize = 500 => require(|records| (1..=10_000).contains(records), "must be from 1 to 10000");
        /// Database changes that a node can miss before it reloads everything, and by which an export may lag.
        pub history: u64 = 100_000 => require(|changes| *changes != 0, "must not be 0");
        /// URL to which a Glance on the same database forwards imports of data staged here. Empty disables it.
        pub worker_self_reference_url: String;
        /// Maximum writes and reads that wait for the Raft log (503).
        pub queue: usize = 4096 => min(1);
        /// Maximum writes per fsync.
        pub max_batch: usize = 256 => min(1);
        /// Maximum total size of the writes per fsync.
        pub max_batch_size: usize = 4 << 20, with "values::size" => min_size(1);
        /// Maximum size of one write.
        pub max_command_size: usize = 2 << 20, with "values::size" => min_size(64 << 10);
        /// Timeout for a read or write (503). A write is retried once, but never applied twice.
        pub timeout: Duration = Duration::from_secs(10), with "values::duration";
        /// Duration of a Raft tick.
        pub tick: Duration = Duration::from_millis(100), with "values::duration";
        /// Ticks without a leader before an election starts.
        pub election_ticks: usize = 10;
        /// Ticks between heartbeats.
        pub heartbeat_ticks: usize = 2 => min(1);
        /// New log data, also kept in memory, that triggers a checkpoint, which makes the tables durable.
        pub checkpoint_size: u64 = 32 << 20, with "values::size" => min_size(1 << 20);
        /// Maximum time between checkpoints.
        pub checkpoint_interval: Duration = Duration::from_secs(60), with "values::duration";
        /// Maximum log entries retained, also in memory, for slow followers. A single node retains none.
        pub keep_entries: u64 = 10_000;
        /// Maximum total size of the entries retained for slow followers.
        pub keep_size: u64 = 16 << 20, with "values::size";
        /// Size of a log file; the next is preallocated. Unless a quorum has about five times this free, writes that
        /// need space get 503; reading, deleting and ending uploads work (docs/reference/sizing.md).
        pub segment_size: u64 = 16 << 20, with "values::size" => min_size(1 << 20);
        /// Memory for tables: half for cached pages, most of the rest for changes, which are written when it fills. A
        /// slow disk slows writes and can add half again.
        pub table_cache: usize = 160 << 20, with "values::size" => min_size(1 << 20);
        /// Whether S3 locations in a database get their store's keys, which Glance up to 32 needs: "always", "never",
        /// or "auto" to follow the locations that Glance wrote (docs/reference/going-back.md).
        pub s3_keys_in_locations: String = "auto".to_owned()
            => require(|when| matches!(when.as_str(), "auto" | "always" | "never"), "must be auto, always or never");
    }
}

impl RegistryConfig {
    /// Whether the registry is kept in a database.
    pub fn is_database(&self) -> bool {
        self.kind != "replicated"
    }
}
