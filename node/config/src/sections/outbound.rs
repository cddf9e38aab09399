//! `[outbound]` and `[locations]`: settings for fetching image data from external URLs.

use std::time::Duration;

use glimpse_base::{Secret, concurrency::min_rate::time_allowed_for, values};

glimpse_base::section! {
    /// The `[locations]` section of the configuration.
    pub struct LocationsConfig {
        /// Read data immediately: before activation to verify a supplied hash, otherwise afterwards. If false, supplied
        /// hashes are trusted until the first read.
        pub do_secure_hash: bool = true;
        /// Retries of a failed read, `cache.manifest_retry_delay` apart. The image then returns to `queued` or stays
        /// without hashes.
        pub http_retries: u32 = 3;
        /// Maximum concurrent tasks that add locations, apart from `import.concurrent_jobs`.
        pub concurrency: usize = 16 => min(1);
    }
}

glimpse_base::section! {
    /// The `[outbound]` section of the configuration.
    pub struct OutboundConfig {
        /// Timeout for resolving and connecting.
        pub connect_timeout: Duration = Duration::from_secs(10), with "values::duration";
        /// Silence after which a fetch is interrupted.
        pub idle_timeout: Duration = Duration::from_secs(30), with "values::duration";
        /// Minimum bytes per second over each `idle_timeout` spent waiting for the server. 0 disables it.
        pub min_rate: u64 = 1 << 10, with "values::size";
        /// Total timeout for one fetch. Empty means 6h, plus 1s for each 4MiB that has arrived.
        pub timeout: Option<Duration>, with "values::optional_duration";
        /// Maximum redirects, each checked like the original URL.
        pub redirects: u32 = 5;
        /// Maximum resumes of a fetch (for imports, since the last progress). Also limits an import's restarts and
        /// Retry-After retries.
        pub resumes: u32 = 5;
        /// Maximum backoff for a URL after 429 or 503 with Retry-After.
        pub max_retry_after: Duration = Duration::from_secs(5), with "values::duration";
        /// Proxy for http URLs, as `http://[user:password@]host:port`. It resolves names, so it must block your
        /// internal network.
        pub http_proxy: Secret;
        /// Like `http_proxy`, for https URLs.
        pub https_proxy: Secret;
        /// Hosts that are reached without the proxies: domains with their subdomains, `host:port`, addresses, networks,
        /// or `*` for all.
        pub no_proxy: Vec<String>;
    }
}

impl OutboundConfig {
    /// Returns the timeout of a fetch that has received nothing yet.
    pub fn initial_timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_hours(6))
    }

    /// Returns how much longer a fetch may take because `bytes` have arrived. A size that the source only declares earns
    /// no time.
    pub fn time_earned_by(&self, bytes: u64) -> Duration {
        match self.timeout {
            Some(_) => Duration::ZERO,
            None => time_allowed_for(bytes),
        }
    }
}
