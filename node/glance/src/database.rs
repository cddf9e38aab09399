//! Validates the database keys of `[registry]`, and turns them into settings for the SQL backend.

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_host::values::Secret;
use glimpse_sql::{Cipher, Dialect, Progress, S3Keys, Target};
use parking_lot::Mutex;

use crate::{Config, Problem, Problems, RegistryConfig};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

impl RegistryConfig {
    /// Whether the registry is kept in a database.
    pub fn is_database(&self) -> bool {
        self.kind != "replicated"
    }

    /// Returns the database settings, or `None` for a replicated registry. Reads the password and key files.
    pub fn database(&self) -> Result<Option<glimpse_sql::Config>, Problem> {
        let dialect = match self.kind.as_str() {
            "replicated" if self.url.is_empty() && self.read_url.is_empty() => return Ok(None),
            "replicated" => {
                let message = "is \"replicated\", which takes no URL; use sqlite or mysql, or remove the URLs";
                return Err(Problem::new("registry.type", message));
            }
            "sqlite" => Dialect::Sqlite,
            "mysql" => Dialect::MySql,
            other => {
                let message =
                    format!("{other:?} is not a registry type; use replicated, sqlite or mysql");
                return Err(Problem::new("registry.type", message));
            }
        };
        let password =
            read_optional_secret_file("registry.password_file", self.password_file.as_ref())?;
        let target = |key, url: &Secret| {
            let target = Target::parse(url.reveal(), password.as_deref());
            match target.map_err(|message| Problem::new(key, message))? {
                target if target.dialect() == dialect => Ok(target),
                _ => Err(Problem::new(key, format!("is not a {} URL", self.kind))),
            }
        };
        let replica =
            (!self.read_url.is_empty()).then(|| target("registry.read_url", &self.read_url));
        Ok(Some(glimpse_sql::Config {
            replica: replica.transpose()?,
            ..self.build_database_config(target("registry.url", &self.url)?, None)?
        }))
    }

    /// Returns the settings for a database given on the command line. The encryption key defaults to the configured
    /// one, but the configured password is never used.
    pub fn database_at(
        &self,
        url: &str,
        password: Option<&PathBuf>,
        key: Option<&PathBuf>,
    ) -> Result<glimpse_sql::Config, Problem> {
        let target = Target::parse(
            url,
            read_optional_secret_file("--password-file", password)?.as_deref(),
        );
        self.build_database_config(target.map_err(|message| Problem::new("URL", message))?, key)
    }

    fn build_database_config(
        &self,
        target: Target,
        key: Option<&PathBuf>,
    ) -> Result<glimpse_sql::Config, Problem> {
        let name = key.map_or("registry.encryption_key_file", |_| "--encryption-key-file");
        let file = key.or(self.encryption_key_file.as_ref());
        let key = if let Some(file) = file
            && let Some(reader) = crate::glance::reader_for(file)
        {
            reader
                .encryption_key(file)
                .map_err(|cause| Problem::new(name, format!("{cause:#}")))?
        } else {
            read_optional_secret_file(name, file)?
        };
        let cipher = key.map(|text| {
            Cipher::new(text.as_bytes())
                .ok_or_else(|| Problem::new(name, "must contain 16, 24 or 32 bytes"))
        });
        Ok(glimpse_sql::Config {
            target,
            replica: None,
            cipher: cipher.transpose()?,
            causal_reads: self.causal_reads,
            timeout: self.timeout,
            retries: self.retries,
            retry_interval: self.retry_interval,
            poll_interval: self.poll_interval,
            page: self.page,
            history: self.history,
            self_url: Some(self.worker_self_reference_url.clone()).filter(|url| !url.is_empty()),
            progress: throttled_progress(|what, count| {
                tracing::info!(count, "database progress: {what}")
            }),
        })
    }
}

impl Config {
    /// Returns the keys of the S3 stores, and when a database's locations get them.
    pub fn s3_keys(&self) -> S3Keys {
        let choice = match self.registry.s3_keys_in_locations.as_str() {
            "always" => Some(true),
            "never" => Some(false),
            _ => None,
        };
        // Every release of Glance reads a location with keys. Glance 33 would not write them, so without a sign of an
        // earlier release they are added only if it shows no locations to its users.
        let shows_locations = self.api.show_image_direct_url || self.api.show_multiple_locations;
        let mut keys = S3Keys::new(choice, self.glance.is_some() && !shows_locations);

        for store in self.stores.iter().filter(|store| store.kind == "s3") {
            let s3 = &store.s3;
            let (access_key, secret_key) = (s3.access_key.reveal(), s3.secret_key.reveal());
            keys.add_store(&s3.endpoint, &s3.bucket, access_key, secret_key);
        }
        keys
    }
}

/// Wraps a progress callback so that it is called at most once every few seconds.
pub fn throttled_progress(report: impl Fn(&str, u64) + Send + Sync + 'static) -> Progress {
    let last = Mutex::new(Instant::now());
    Arc::new(move |what, count| {
        let mut last = last.lock();
        if last.elapsed() >= PROGRESS_INTERVAL {
            *last = Instant::now();
            report(what, count);
        }
    })
}

/// Reads a secret from `file`, which the configuration key or flag `key` names, and strips trailing line ends.
pub(crate) fn read_optional_secret_file(
    key: &str,
    file: Option<&PathBuf>,
) -> Result<Option<String>, Problem> {
    let read = |path: &PathBuf| match glimpse_text::read(path) {
        Ok(text) => Ok(text.trim_end_matches(['\r', '\n']).to_owned()),
        Err(cause) => Err(Problem::new(key, format!("{}: {cause}", path.display()))),
    };
    file.map(read).transpose()
}

impl Config {
    pub(crate) fn validate_database_settings(&self, found: &mut Problems) {
        let registry = &self.registry;
        found.0.extend(registry.database().err());
        found.add_if_invalid_url(
            "registry.worker_self_reference_url",
            &registry.worker_self_reference_url,
            "http://10.0.0.1:9292",
        );
        if registry.is_database() && !self.cluster.bootstrap.is_empty() {
            let message =
                "must be empty: nodes that share a database discover each other through it";
            found.add("cluster.bootstrap", message);
        }
    }
}
