//! Validates the database keys of `[registry]`, and turns them into settings for the SQL backend.

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::Secret;
use glimpse_config::{Config, Problem, RegistryConfig, read_optional_secret_file};
use glimpse_sql::{Cipher, Dialect, Progress, S3Keys, Target};
use parking_lot::Mutex;

use crate::{convert::direct::read_encryption_key, load::is_glance_file};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// Returns the database settings, or `None` for a replicated registry. Reads the password and key files.
pub fn configured(registry: &RegistryConfig) -> Result<Option<glimpse_sql::Config>, Problem> {
    let dialect = match registry.kind.as_str() {
        "replicated" if registry.url.is_empty() && registry.read_url.is_empty() => return Ok(None),
        "replicated" => {
            let message =
                "is \"replicated\", which takes no URL; use sqlite or mysql, or remove the URLs";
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
        read_optional_secret_file("registry.password_file", registry.password_file.as_ref())?;
    let target = |key, url: &Secret| {
        let target = Target::parse(url.reveal(), password.as_deref());
        match target.map_err(|message| Problem::new(key, message))? {
            target if target.dialect() == dialect => Ok(target),
            _ => Err(Problem::new(key, format!("is not a {} URL", registry.kind))),
        }
    };
    let replica =
        (!registry.read_url.is_empty()).then(|| target("registry.read_url", &registry.read_url));
    Ok(Some(glimpse_sql::Config {
        replica: replica.transpose()?,
        ..build_database_config(registry, target("registry.url", &registry.url)?, None)?
    }))
}

/// Returns the settings for a database given on the command line. The encryption key defaults to the configured
/// one, but the configured password is never used.
pub fn at_url(
    registry: &RegistryConfig,
    url: &str,
    password: Option<&PathBuf>,
    key: Option<&PathBuf>,
) -> Result<glimpse_sql::Config, Problem> {
    let target = Target::parse(
        url,
        read_optional_secret_file("--password-file", password)?.as_deref(),
    );
    build_database_config(
        registry,
        target.map_err(|message| Problem::new("URL", message))?,
        key,
    )
}

fn build_database_config(
    registry: &RegistryConfig,
    target: Target,
    key: Option<&PathBuf>,
) -> Result<glimpse_sql::Config, Problem> {
    let name = key.map_or("registry.encryption_key_file", |_| "--encryption-key-file");
    let file = key.or(registry.encryption_key_file.as_ref());
    let key = if let Some(file) = file
        && is_glance_file(file)
    {
        read_encryption_key(file).map_err(|cause| Problem::new(name, format!("{cause:#}")))?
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
        causal_reads: registry.causal_reads,
        timeout: registry.timeout,
        retries: registry.retries,
        retry_interval: registry.retry_interval,
        poll_interval: registry.poll_interval,
        page: registry.page,
        history: registry.history,
        self_url: Some(registry.worker_self_reference_url.clone()).filter(|url| !url.is_empty()),
        progress: throttled_progress(|what, count| {
            tracing::info!(count, "database progress: {what}")
        }),
    })
}

/// Returns the keys of the S3 stores, and when a database's locations get them.
pub fn s3_keys(config: &Config) -> S3Keys {
    let choice = match config.registry.s3_keys_in_locations.as_str() {
        "always" => Some(true),
        "never" => Some(false),
        _ => None,
    };
    let mut keys = S3Keys::new(choice);
    for store in config.stores.iter().filter(|store| store.kind == "s3") {
        let s3 = &store.s3;
        let (access_key, secret_key) = (s3.access_key.reveal(), s3.secret_key.reveal());
        keys.add_store(&s3.endpoint, &s3.bucket, access_key, secret_key);
    }
    keys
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
