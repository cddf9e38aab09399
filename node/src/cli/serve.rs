//! `glimpse serve`: sets up logging and the runtime, and runs a node or an edge until it stops.

use std::{process::ExitCode, sync::Arc};

use glimpse_base::{concurrency::scale_with_cores, telemetry};
use glimpse_cli::{arguments::EXIT_USAGE, output::fail};
use glimpse_config::Config;

use crate::node::{self, StartError};

/// The limit on blocking threads on a small machine. It grows like `stores.threads`, so that stores that hang can take no
/// larger share of them on a large one.
const BLOCKING_THREADS: usize = 512;

/// Serves with `config` until the process is told to stop, and returns the exit code.
pub(super) fn serve_until_stopped(mut config: Config) -> ExitCode {
    let started = match config.glance {
        Some(_) => telemetry::start_like_glance(&config.log),
        None => telemetry::start(&config.log),
    };
    let log = match started {
        Ok(guard) => Arc::new(guard),
        Err(cause) => return fail(EXIT_USAGE, &cause),
    };
    if cfg!(debug_assertions) {
        tracing::info!(
            "this is a development build; for production, use `cargo run --release` or a package"
        );
    }

    super::restored_database::repair_schema(&config);
    if let Err(cause) = super::take_over::prepare(&mut config) {
        tracing::error!(%cause, "the node failed to start");
        log.flush(std::time::Duration::from_secs(1));
        return fail(cause.code(), &cause);
    }

    // Dropped after the runtime has stopped, so that the spans of the last requests are sent.
    let _traces = match crate::trace_export::TraceExport::start(&config) {
        Ok(export) => export,
        Err(cause) => return fail(EXIT_USAGE, &cause),
    };
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .thread_name("serve")
        .max_blocking_threads(scale_with_cores(BLOCKING_THREADS))
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(cause) => return fail(1, &format!("cannot start threads: {cause}")),
    };
    let result = runtime.block_on(node::serve(config, Arc::clone(&log)));
    // Wait only briefly for blocking tasks that are still running, such as a worker's store call.
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Flush the log first, so that the error is the last line.
            log.flush(std::time::Duration::from_secs(1));
            let code = match error.downcast_ref() {
                Some(StartError::Policy(_)) => EXIT_USAGE,
                _ => 1,
            };
            fail(code, &error)
        }
    }
}
