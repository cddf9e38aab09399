//! Reports the marker files that make `/healthcheck` fail.

use std::{sync::Arc, time::Duration};

use glimpse_base::Finding;
use glimpse_config::ApiConfig;
use tokio::sync::Semaphore;

use super::findings::unfinished_check;
use crate::app::App;

const TIMEOUT: Duration = Duration::from_secs(2);

/// The files are often on a share. If it hangs, only one thread waits for it.
static CHECKING: Semaphore = Semaphore::const_new(1);

/// Returns a warning for each such file. They do not affect readiness, because an operator waits for a node to be ready
/// before removing its disable file.
pub(super) async fn findings(app: &Arc<App>) -> Vec<Finding> {
    let api = &app.config.api;
    if api.healthcheck_disable_file.is_none() && api.healthcheck_enable_files.is_empty() {
        return Vec::new();
    }

    let app = Arc::clone(app);
    let checking = async {
        let permit = CHECKING.acquire().await;
        let task = glimpse_base::concurrency::spawn_blocking(move || {
            let _permit = permit;
            check_files(&app.config.api)
        });
        task.await
            .unwrap_or_else(|error| vec![unfinished_check("marker_file", error)])
    };
    let found = tokio::time::timeout(TIMEOUT, checking).await;
    let message = "/healthcheck hangs because the disk of a marker file does not respond";
    found.unwrap_or_else(|_| vec![warning("api", message)])
}

fn check_files(api: &ApiConfig) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(path) = &api.healthcheck_disable_file
        && path.exists()
    {
        let message = format!("/healthcheck fails because {} exists", path.display());
        found.push(warning("api.healthcheck_disable_file", message));
    }
    for path in &api.healthcheck_enable_files {
        if !path.exists() {
            let message = format!("/healthcheck fails because {} is missing", path.display());
            found.push(warning("api.healthcheck_enable_files", message));
        }
    }
    found
}

fn warning(key: &str, message: impl Into<String>) -> Finding {
    Finding::new(
        key,
        message,
        "the load balancer sends no requests to this node until you change that",
    )
    .warning()
}
