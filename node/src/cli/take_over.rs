//! Prepares a host for a node that starts from Glance's files: checks that the node can read the database's images,
//! and marks Glance's directories as its stores.
//!
//! `glimpse registry unmigrate` and a new migration give the database another cluster ID. The markers and the data
//! directory of the earlier ID are replaced here, so that a cloud can switch a second time.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::ErrorKind,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use glimpse_base::{
    clock::{Clock as _, SystemClock},
    data_dir::{DataDir, read_cluster_id, read_store_roots},
};
use glimpse_cli::{client::block_on, output::CommandError};
use glimpse_config::{Config, Problem, glance::Report};
use glimpse_data::stores::{hung::find_hung_directories, resolve::is_unnamed};
use glimpse_sql::UnsupportedStores;
use glimpse_store::file::{MARKER, NotOurs, Owner};

/// How long a start waits for the database. systemd gives up on a Kolla container that exits ten times in two minutes,
/// and after a power cut the database can be down for longer than that.
const DATABASE_WAIT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of directories and pools that a refusal names.
const MAX_NAMED_PLACES: usize = 100;

/// What a start has to change on this host.
pub(super) struct Plan {
    cluster_id: String,
    directories: Vec<Directory>,
}

/// A directory of a file store that is not marked as this cluster's.
struct Directory {
    path: PathBuf,
    owner: Owner,
    /// The store of another cluster that its marker names.
    earlier_owner: Option<Owner>,
    /// Whether the database has a location in the directory.
    has_locations: bool,
    /// Whether the file of one of those locations exists.
    has_image: bool,
}

/// Prepares the host, unless the start must be refused. Does nothing unless `config` is from Glance's files. Blocks.
pub(super) fn prepare(config: &mut Config) -> Result<(), CommandError> {
    let Some(mut report) = config.glance.clone() else {
        return Ok(());
    };
    for note in &report.notes {
        tracing::info!("{}: {}", note.key, note.message);
    }
    report.check()?;
    wait_for_database(&database(config)?)?;
    let plan = inspect(config, &mut report)?;
    report.check()?;

    let data_dir = &config.node.data_dir;
    if *data_dir == report.default_data_dir {
        prepare_data_dir(data_dir, &plan.cluster_id).map_err(|cause| {
            format!(
                "{}: {cause:#}; to use another directory, set node.data_dir in [glimpse]",
                data_dir.display()
            )
        })?;
    }
    for directory in &plan.directories {
        // Another host may be marking it too. If it stays unusable, opening the store fails.
        if let Err(cause) = directory.mark() {
            tracing::warn!(path = %directory.path.display(), %cause, "cannot mark a store's directory");
        }
    }
    config.glance = Some(report);
    Ok(())
}

pub(super) fn database(config: &Config) -> Result<glimpse_sql::Config, CommandError> {
    let database = glimpse_glance::database::configured(&config.registry)
        .map_err(|problem| problem.to_string())?;
    database.ok_or_else(|| "no database is configured".into())
}

/// Waits until the database responds, or for `DATABASE_WAIT`. Its next use reports any error. Blocks.
fn wait_for_database(database: &glimpse_sql::Config) -> Result<(), CommandError> {
    let started = Instant::now();
    block_on(async {
        while let Err(glimpse_sql::Error::Lost(cause)) = glimpse_sql::identify(database).await
            && started.elapsed() < DATABASE_WAIT
        {
            tracing::warn!(%cause, "waiting for the database");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(())
    })
}

/// Replaces the advice to migrate with the equivalent command that deployment tools run.
pub(super) fn advise_db_sync(message: &str) -> String {
    message.replace(
        "`glimpse registry migrate`",
        "`glimpse glance-manage db_sync`",
    )
}

/// Compares the database with the stores, and adds to `report` why a node must not start. Changes nothing. Blocks.
pub(super) fn inspect(config: &Config, report: &mut Report) -> Result<Plan, CommandError> {
    let database = database(config)?;
    let failed = |cause: glimpse_sql::Error| {
        let cause = advise_db_sync(&cause.to_string());
        CommandError::Failed(format!("{}: {cause}", database.target))
    };
    let cluster_id = block_on(async { glimpse_sql::identify(&database).await.map_err(failed) })?;
    let is_restart = read_cluster_id(&config.node.data_dir)
        .is_ok_and(|id| id.as_deref() == Some(cluster_id.as_str()));
    let mut directories = find_unmarked_directories(config, &cluster_id, is_restart);
    if is_restart && directories.is_empty() && report.unsupported_stores.is_empty() {
        return Ok(Plan {
            cluster_id,
            directories,
        });
    }

    let mut places = BTreeSet::<String>::new();
    let is_single_store = report.is_single_store;
    let mut visit = |url: &str, store: &str| {
        for directory in &mut directories {
            directory.record_location(url);
        }
        if !is_restart && places.len() < MAX_NAMED_PLACES {
            let store = Some(store).filter(|name| !is_single_store && !is_unnamed(name));
            places.extend(place_outside_stores(config, url, store));
        }
    };
    let unreadable = block_on(async {
        match UnsupportedStores::from_database_with(&database, &mut visit).await {
            Err(glimpse_sql::Error::Schema(why)) => {
                report.refuse_unless_accepted("image_locations", &why);
                Ok(UnsupportedStores::default())
            }
            counted => counted.map_err(failed),
        }
    })?;
    for place in places {
        let why = "has image data but belongs to no store, so only Glance can read it: have Glance copy those images \
                   to another store";
        report.refuse_unless_accepted(&place, why);
    }
    for (group, kind) in report.unsupported_stores.clone() {
        if let Some(why) = unreadable.describe(&kind) {
            report.refuse_unless_accepted(&format!("[{group}]"), &why);
        }
    }

    // The data directory is deleted after going back, and moved aside at a second switch.
    for directory in &directories {
        if directory.path.starts_with(&config.node.data_dir) {
            let why = format!(
                "has the store directory {} inside it, whose images would be deleted together with the cache: choose \
                 another directory for one of them",
                directory.path.display()
            );
            report.refuse_unless_accepted("node.data_dir", &why);
        }
    }

    // A file of one of the database's images shows that a directory is the right one.
    for directory in directories.iter().filter(|directory| !directory.has_image) {
        let source = format!("[{}]", directory.owner.store);
        let path = directory.path.display();
        if directory.earlier_owner.is_some() && has_visible_files(&directory.path) {
            let why = format!(
                "{path} is marked as another database's, and has none of this one's images: check [database] connection, or empty its {MARKER}"
            );
            report.refusals.push(Problem::new(source, why));
        } else if directory.has_locations && config.cluster.listen.is_empty() {
            let why = format!(
                "{path} has none of the images that the database lists there: mount its file system, or set \
                 cluster.listen on all nodes if each has its own disk"
            );
            report.refuse_unless_accepted(&source, &why);
        }
    }
    Ok(Plan {
        cluster_id,
        directories,
    })
}

/// Returns the directory or the RBD pool of a location, if no store has it. Glance follows such a location, and a node
/// does not. `store` is the name in the location, if Glance uses that.
fn place_outside_stores(config: &Config, url: &str, store: Option<&str>) -> Option<String> {
    // Glance too needs a store to follow a URL with. Without one, the location is another site's, or already unreadable.
    let glance_follows = config.stores.iter().any(|configured| {
        url.starts_with(&configured.kind) && store.is_none_or(|name| name == configured.name)
    });
    if !glance_follows {
        return None;
    }

    if let Some(path) = url.strip_prefix("rbd://") {
        let pool = path.split('/').nth(1).filter(|pool| !pool.contains('%'))?;
        let is_known = config
            .stores
            .iter()
            .any(|store| store.kind == "rbd" && store.rbd.pool == pool);
        return (!is_known).then(|| format!("pool {pool}"));
    }

    let file = file_of_location(url)?;
    let parent = file.parent()?;
    let roots = || {
        config
            .stores
            .iter()
            .flat_map(|store| store.weighted_directories())
    };
    let is_known = roots().any(|(root, _)| root == parent)
        || roots().any(|(root, _)| root.canonicalize().is_ok_and(|real| real == parent));
    (!is_known && file.exists()).then(|| parent.display().to_string())
}

fn file_of_location(url: &str) -> Option<&Path> {
    let (scheme, path) = url.split_once("://")?;
    matches!(scheme, "file" | "filesystem").then_some(Path::new(path))
}

fn find_unmarked_directories(
    config: &Config,
    cluster_id: &str,
    is_restart: bool,
) -> Vec<Directory> {
    let hung = find_hung_directories(config);
    let used_before = read_store_roots(&config.node.data_dir).unwrap_or_default();

    let mut found = Vec::new();
    for store in &config.stores {
        for (path, _) in store
            .weighted_directories()
            .filter(|(path, _)| !hung.iter().any(|directory| directory == path))
        {
            let owner = Owner {
                cluster: cluster_id.to_owned(),
                store: store.name.clone(),
            };
            // A directory that has lost its marker is probably not mounted. The node keeps that store closed.
            let was_marked = is_restart && used_before.values().flatten().any(|root| root == path);
            let earlier_owner = match owner.check(path) {
                Err(NotOurs::Unmarked { .. }) if !was_marked => None,
                Err(NotOurs::Other { owner, .. }) if owner.cluster != cluster_id => Some(owner),
                _ => continue,
            };
            found.push(Directory {
                path: path.to_owned(),
                owner,
                earlier_owner,
                has_locations: false,
                has_image: false,
            });
        }
    }
    found
}

fn has_visible_files(directory: &Path) -> bool {
    let mut entries = directory.read_dir().into_iter().flatten().flatten();
    entries.any(|entry| {
        !entry.file_name().to_string_lossy().starts_with('.') && entry.path().is_file()
    })
}

impl Directory {
    fn record_location(&mut self, url: &str) {
        if let Some(file) = file_of_location(url)
            && !self.has_image
            && file.parent() == Some(self.path.as_path())
        {
            self.has_locations = true;
            self.has_image = file.exists();
        }
    }

    /// Marks the directory. The files that are already there are never removed as orphans.
    fn mark(&self) -> anyhow::Result<()> {
        if let Some(earlier) = &self.earlier_owner {
            return Ok(earlier.transfer_to(&self.path, &self.owner)?);
        }
        fs::create_dir_all(&self.path)?;
        match File::create_new(self.path.join(MARKER)) {
            Err(cause) if cause.kind() != ErrorKind::AlreadyExists => Err(cause.into()),
            _ => Ok(self.owner.claim(&self.path, false)?),
        }
    }
}

/// Creates the parent of the data directory, and moves aside a data directory that has an earlier cluster ID.
fn prepare_data_dir(root: &Path, cluster_id: &str) -> anyhow::Result<()> {
    fs::create_dir_all(root.parent().context("the directory has no parent")?)?;
    let Some(earlier) =
        read_cluster_id(root)?.filter(|id| id != cluster_id && DataDir::is_database_at(root))
    else {
        return Ok(());
    };

    // This fails while a node uses the directory.
    let locked = DataDir::open(root, SystemClock::default().wall())?;
    let kept = format!("{}.{earlier}", root.display());
    fs::remove_dir_all(locked.cache())?;
    fs::rename(root, &kept)?;
    tracing::warn!(
        path = kept,
        "moved aside the data directory of an earlier migration; you can delete it"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pool_that_glance_reads_prevents_the_start() {
        let mut config = Config::for_tests(Path::new("unused"));
        let url = "rbd://fsid/old/image/snap";
        assert_eq!(place_outside_stores(&config, url, None), None);

        config.stores[0].kind = "rbd".to_owned();
        let own = config.stores[0].name.as_str();
        for (store, expected) in [
            (None, Some("pool old")),
            (Some(own), Some("pool old")),
            (Some("east"), None),
        ] {
            assert_eq!(
                place_outside_stores(&config, url, store).as_deref(),
                expected
            );
        }
    }
}
