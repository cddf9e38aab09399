//! Prepares a database that was restored from a dump without Glimpse's triggers or tables, before a node starts on it.

use glimpse_base::data_dir::{DataDir, read_cluster_id};
use glimpse_cli::{client::block_on, output::CommandError};
use glimpse_config::Config;
use glimpse_sql::{MIRROR, repair_restored_schema};

/// Creates what the database lacks, if this node has used it before. A failure is only logged, because the start then
/// reports what is missing. Blocks.
pub(super) fn repair_schema(config: &Config) {
    let root = &config.node.data_dir;
    let (Ok(Some(database)), Ok(Some(cluster_id))) = (
        glimpse_glance::database::configured(&config.registry),
        read_cluster_id(root),
    ) else {
        return;
    };
    if !DataDir::is_database_at(root) {
        return;
    }

    let mirror = root.join("registry").join(MIRROR);
    let memory = config.registry.table_cache;
    let repaired = block_on(async {
        let repaired = repair_restored_schema(&database, &cluster_id, &mirror, memory).await;
        repaired.map_err(|cause| CommandError::Failed(cause.to_string()))
    });
    if let Err(cause) = repaired {
        tracing::warn!(%cause, "cannot check or repair the database's schema");
    }
}
