//! Opens the registry in the configured metadata backend, and checks that the data directory belongs to that backend.

use std::{path::Path, sync::Arc};

use glimpse_base::{
    clock::{Clock as _, SystemClock},
    data_dir::{DataDir, InitialIdentity},
};
use glimpse_cluster::Cluster;
use glimpse_config::Config;
use glimpse_registry::{
    Registry,
    clock::{BackendTime, TrustedClock},
};
use glimpse_replication::Beginning;

use super::StartError;
use crate::node::{clock_file, clocks::ServerClock};

/// The metadata backend that holds the registry.
pub(super) enum MetadataBackend {
    /// A Raft group, with the registry in each member's data directory.
    Replicated,
    /// A database, with the ID of the cluster that it belongs to, and its server's clock if that differs from this
    /// machine's.
    Database(Box<glimpse_sql::Config>, String, Option<ServerClock>),
}

fn map_database_start_error(
    database: &glimpse_sql::Config,
) -> impl FnOnce(glimpse_sql::Error) -> StartError {
    let url = database.target.to_string();
    move |cause| StartError::Database { url, cause }
}

async fn is_database_registry_open(database: &glimpse_sql::Config) -> Result<bool, StartError> {
    let closed = glimpse_sql::closed(database).await;
    Ok(closed
        .map_err(map_database_start_error(database))?
        .is_none())
}

/// Fails if a node would refuse its existing data directory as that of another registry. Changes nothing. `database` is
/// the configured database, with the ID of its cluster.
pub(crate) async fn check_existing_data_dir(
    config: &Config,
    database: Option<(glimpse_sql::Config, String)>,
) -> Result<(), StartError> {
    let root = &config.node.data_dir;
    let Ok(Some((identity, _))) = DataDir::inspect(root) else {
        return Ok(());
    };
    let backend = match database {
        // The server's clock does not matter here.
        Some((database, id)) => MetadataBackend::Database(Box::new(database), id, None),
        None => MetadataBackend::Replicated,
    };
    backend
        .reject_foreign_data_dir(root, &identity.cluster_id, DataDir::has_registry_at(root)?)
        .await
}

impl MetadataBackend {
    /// Determines the backend from the configuration. For a database, checks that it is usable and reads its cluster
    /// ID.
    pub(super) async fn from_config(config: &Config) -> Result<Self, StartError> {
        let database = glimpse_glance::database::configured(&config.registry);
        let Some(database) = database.map_err(|error| StartError::Backend(error.to_string()))?
        else {
            return Ok(Self::Replicated);
        };
        tracing::info!(database = %database.target, "connecting to the database");
        let cluster_id = glimpse_sql::identify(&database).await;
        let cluster_id = cluster_id.map_err(map_database_start_error(&database))?;
        let server_clock = ServerClock::read_if_different(&config.registry).await;
        Ok(Self::Database(Box::new(database), cluster_id, server_clock))
    }

    /// Returns the IDs to give the data directory if it has to be created.
    pub(super) fn initial_identity(
        &self,
        config: &Config,
    ) -> Result<Option<InitialIdentity>, StartError> {
        Ok(match self {
            Self::Replicated => glimpse_cluster::founder(&config.cluster, &config.node)?,
            Self::Database(_, cluster_id, _) => {
                Some(InitialIdentity::in_cluster(cluster_id.clone()))
            }
        })
    }

    /// Records in the data directory that it serves this backend. Fails if it belongs to another registry.
    pub(super) async fn check_data_dir(&self, data_dir: &DataDir) -> Result<(), StartError> {
        let (root, cluster_id) = (data_dir.root(), &data_dir.identity().cluster_id);
        self.reject_foreign_data_dir(root, cluster_id, data_dir.has_registry())
            .await?;

        if let Self::Database(database, ..) = self {
            if DataDir::is_importing(root) && is_database_registry_open(database).await? {
                data_dir.forget_import()?;
            }
            // Mark the directory as using a database, even if it held a replicated registry that was exported there.
            data_dir.mark_database_backed()?;
        }
        Ok(())
    }

    /// Rejects a data directory that belongs to another registry, because its images would appear to be missing and its
    /// uploads would have no owner.
    async fn reject_foreign_data_dir(
        &self,
        root: &Path,
        cluster_id: &str,
        has_registry: bool,
    ) -> Result<(), StartError> {
        let mut advice = "restore the previous [registry] settings, or use a new node.data_dir";
        let other = match self {
            Self::Replicated if DataDir::is_database_at(root) => {
                advice = "restore the previous [registry] settings or, if the database was imported, join this node \
                    to the new cluster (`glimpse cluster join`)";
                "a database"
            }
            Self::Replicated => return Ok(()),
            Self::Database(database, id, _) => {
                let is_same = id == cluster_id;
                if !has_registry && !is_same {
                    "another database"
                } else if has_registry && !(is_same && is_database_registry_open(database).await?) {
                    "a replicated registry"
                } else {
                    return Ok(());
                }
            }
        };
        let root = root.display();
        Err(StartError::Backend(format!(
            "{root} is the data directory of {other}: {advice}"
        )))
    }

    /// Lets a connected node on a database return after another node has taken its name, as the same machine does when
    /// it starts without its data disk. An ID is never used again, so the node gets a new one. It then replaces the
    /// other node as a rebuilt node would, and finds its copies on its own disk.
    pub(super) async fn renew_id_if_replaced(
        &self,
        config: &Config,
        data_dir: &mut DataDir,
    ) -> Result<(), StartError> {
        let Self::Database(database, ..) = self else {
            return Ok(());
        };
        if config.cluster.listen.is_empty() {
            return Ok(());
        }

        let cluster = glimpse_sql::read_cluster(database).await;
        let cluster = cluster.map_err(map_database_start_error(database))?;
        let former_id = data_dir.identity().raft_id;
        if cluster.is_replaced(former_id) {
            data_dir.renew_raft_id()?;
            tracing::warn!(
                former.id = former_id,
                "a node with another data directory has taken this node's name; registering again"
            );
        }
        Ok(())
    }

    /// Opens the registry, creating it at the first start. Blocks.
    pub(super) fn open(
        &self,
        config: &Config,
        data_dir: &DataDir,
        cluster: Option<&Arc<Cluster>>,
        clock: SystemClock,
    ) -> Result<Registry, StartError> {
        // All nodes on an SQLite file share one system clock, as if they were a single node.
        let (has_server, server_clock) = match self {
            Self::Database(database, _, server_clock) => (
                database.target.dialect() == glimpse_sql::Dialect::MySql,
                *server_clock,
            ),
            Self::Replicated => (false, None),
        };
        let clock = Arc::new(TrustedClock::new(Arc::new(clock), has_server));
        if let Err(error) = clock_file::load(data_dir.root(), &clock) {
            tracing::warn!(%error, "cannot read this node's saved time; it continues from the registry's");
        }
        let registry = self.open_with_clock(config, data_dir, cluster, Arc::clone(&clock))?;
        let registry = registry.with_trusted_clock(Arc::clone(&clock));
        if cluster.is_none() {
            let server = server_clock.map(ServerClock::now);
            clock.compare_with_backend(&[], 1, BackendTime::new(registry.time(), server));
        }
        Ok(registry)
    }

    fn open_with_clock(
        &self,
        config: &Config,
        data_dir: &DataDir,
        cluster: Option<&Arc<Cluster>>,
        clock: Arc<TrustedClock>,
    ) -> Result<Registry, StartError> {
        let beginning = match (data_dir.has_registry(), cluster) {
            (true, _) => Beginning::Over,
            (false, Some(cluster)) => cluster.start_mode(),
            (false, None) => Beginning::Group(vec![data_dir.identity().raft_id]),
        };
        let settings = build_registry_config(config, data_dir, beginning);
        if let Self::Database(database, cluster_id, _) = self {
            let keys = glimpse_glance::database::s3_keys(config);
            let opened = glimpse_sql::open(database, cluster_id, &settings, clock, keys);
            return opened.map_err(map_database_start_error(database));
        }
        let registry = match cluster {
            Some(cluster) => Registry::open_among(settings, clock, cluster.transport()),
            None => Registry::open(settings, clock),
        };
        let registry = registry.map_err(|cause| StartError::Registry {
            dir: data_dir.registry(),
            cause,
        })?;
        // Record that the directory has a registry before any write is acknowledged. A later start that finds no
        // registry then knows that data was lost.
        data_dir.mark_registry_created()?;
        Ok(registry)
    }
}

/// Opens the registry in a database for a command, which keeps its local copy in the new directory `root`. Blocks.
pub(crate) async fn open_database_registry(
    config: &Config,
    root: &Path,
) -> Result<Registry, StartError> {
    let clock = SystemClock::default();
    let backend = MetadataBackend::from_config(config).await?;
    let data_dir = DataDir::open_as(root, clock.wall(), backend.initial_identity(config)?)?;

    // A command stores no image data, and leaves the existing locations to the nodes.
    let mut config = config.clone();
    config.registry.s3_keys_in_locations = "never".to_owned();
    backend.open(&config, &data_dir, None, clock)
}

pub(super) fn build_registry_config(
    config: &Config,
    data_dir: &DataDir,
    beginning: Beginning,
) -> glimpse_registry::Config {
    let registry = &config.registry;
    glimpse_registry::Config {
        dir: data_dir.registry(),
        replication: glimpse_replication::Config {
            raft_id: data_dir.identity().raft_id,
            beginning,
            tick: registry.tick,
            election_ticks: registry.election_ticks,
            heartbeat_ticks: registry.heartbeat_ticks,
            queue: registry.queue,
            max_batch: registry.max_batch,
            max_batch_bytes: registry.max_batch_size,
            max_command_bytes: registry.max_command_size,
            timeout: registry.timeout,
            checkpoint_bytes: registry.checkpoint_size,
            checkpoint_interval: registry.checkpoint_interval,
            keep_entries: registry.keep_entries,
            keep_bytes: registry.keep_size,
            segment_bytes: registry.segment_size,
        },
        upload_lease: config.limits.upload_lease,
        table_cache_bytes: registry.table_cache,
        incarnation: rand::random(),
    }
}
