//! `glimpse cluster snapshot list` and `fetch`: read the destination of the scheduled snapshots directly. They need
//! only the configuration, so they work after every node is lost.

use std::path::Path;

use glimpse_base::timestamp;
use glimpse_cli::output::{CommandError, CommandResult, Output, columns_with_header};
use glimpse_config::Config;
use glimpse_data::records::snapshots::destination::{Destination, StoredSnapshot};
use serde_json::json;
use tokio::runtime::Runtime;

use super::store::get;
use crate::backup;

/// Prints the snapshots of all clusters. Each cluster's newest comes last.
pub(super) fn list_scheduled_snapshots(config: &Config, output: Output) -> CommandResult {
    with_snapshot_listing(config, async |_, snapshots| {
        let listed = Vec::from_iter(snapshots.iter().map(|stored| {
            json!({
                "name": stored.name.to_string(),
                "cluster_id": stored.name.cluster_id,
                "taken_at": timestamp::text(stored.name.taken_at),
                "bytes": stored.size,
            })
        }));
        let rows = snapshots.iter().map(|stored| {
            let time = timestamp::text(stored.name.taken_at);
            vec![stored.name.to_string(), time, stored.size.to_string()]
        });
        Ok(output.print(&listed, 0, || columns_with_header("NAME TAKEN BYTES", rows)))
    })
}

/// Copies the snapshot `name` to a new file and verifies the copy. Leaves no file if either fails.
pub(super) fn fetch_scheduled_snapshot(
    config: &Config,
    name: &str,
    file: &Path,
    output: Output,
) -> CommandResult {
    with_snapshot_listing(config, async |destination, snapshots| {
        let Some(stored) = snapshots
            .iter()
            .find(|stored| stored.name.to_string() == name)
        else {
            let place = config.snapshot_destination();
            return Err(format!(
                "{place} has no snapshot {name:?}; see `glimpse cluster snapshot list`"
            )
            .into());
        };
        let store = destination.store.as_ref();
        get::download_object_to_file(store, &stored.url, stored.size, file, |copy| {
            backup::inspect(copy).map(drop).map_err(|error| {
                format!("{name}: {error}; the file was removed: fetch an older snapshot")
            })
        })
        .await?;
        let report = json!({"file": file.to_string_lossy(), "bytes": stored.size});
        Ok(output.print(&report, 0, String::new))
    })
}

/// Opens and lists the destination, and runs `action` on it.
fn with_snapshot_listing(
    config: &Config,
    action: impl AsyncFnOnce(Destination, Vec<StoredSnapshot>) -> CommandResult,
) -> CommandResult {
    if !config.workers.snapshotter.is_enabled() {
        let message = "no snapshots are scheduled: set the keys of [workers.snapshotter] as they were on the nodes";
        return Err(CommandError::Usage(message.to_owned()));
    }
    let runtime = Runtime::new().map_err(|cause| format!("cannot start threads: {cause}"))?;
    let _notice = glimpse_cli::progress::WaitNotice::start(config.snapshot_destination());
    let result = runtime.block_on(async {
        let failed = |error: glimpse_store::StoreError| {
            CommandError::Failed(format!("{}: {error}", config.snapshot_destination()))
        };
        let destination = Destination::open_for_reading(config).map_err(failed)?;
        let snapshots = destination.list().await.map_err(failed)?;
        action(destination, snapshots).await
    });
    // Do not wait for blocking calls, because a call to a hung disk or storage cluster may never return.
    runtime.shutdown_background();
    result
}
