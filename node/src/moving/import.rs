//! From a database to a replicated registry, which begins as a group of this node alone.
//!
//! It is still the same cluster, and so has its stores. The copy grows in the data directory, where `glimpse serve` may wait for it.

use std::{
    fs,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_registry::{TABLES, mirror::Mirror};
use glimpse_replication::Clock as _;
use glimpse_sql::{Finding, Import, MIRROR};
use glimpse_store::file::Owner;
use serde::{Deserialize, Serialize};

use super::{Error, Result, unless};
use crate::{
    clock::SystemClock,
    config::Config,
    data_dir::{DataDir, Founder, new_raft_id},
};

/// How often a node that waits looks whether the import has ended. No key: all writers wait that long.
const LOOK: Duration = Duration::from_millis(5);

/// What is kept of an import that has not ended.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Kept {
    /// That of the node to be; the database knows the import by it.
    raft_id: u64,
    /// All rows were compared once, and found equal.
    is_compared: bool,
}

/// How far it is to go.
#[derive(Clone, Copy)]
pub(crate) struct Wishes {
    pub(crate) cut_over: bool,
    pub(crate) accept_flaws: bool,
}

/// What a run has done.
#[derive(Default)]
pub(crate) struct Imported {
    /// How many there are of what.
    pub(crate) counts: Vec<(&'static str, u64)>,
    /// Rows that are not carried as they are.
    pub(crate) flaws: Vec<Finding>,
    /// How long its steps took.
    pub(crate) times: Vec<(&'static str, Duration)>,
    /// The data directory has the registry now.
    pub(crate) is_over: bool,
}

/// Copies what the data directory lacks, and cuts over on wish. Blocks on the disk.
pub(crate) async fn run(
    config: &Config,
    from: &glimpse_sql::Config,
    wishes: Wishes,
) -> Result<Imported> {
    let (begun, mut done) = (Instant::now(), Imported::default());
    let (data_dir, mut kept) = prepare(config, from).await?;
    let (name, memory) = (kept.raft_id.to_string(), config.registry.table_cache);
    let [mirror, tables] = [MIRROR, TABLES].map(|file| data_dir.registry().join(file));
    let has_closed = Import::has_closed(from, &name).await?;
    if has_closed && tables.exists() {
        // It was broken off at its very end.
        let whole = Mirror::open(&tables, memory)?;
        done.counts = whole.view().counts()?;
        whole.stand_alone(&tables, kept.raft_id, rand::random())?;
        data_dir.end_import(kept.raft_id)?;
        done.is_over = true;
        return Ok(done);
    }
    data_dir.keep_database()?;
    if tables.exists() {
        // Those of an earlier time, which must never be taken for the end of this import.
        fs::remove_file(&tables)?;
        fs::File::open(data_dir.registry())?.sync_all()?;
    }
    let clock = Arc::new(SystemClock::default());
    let mut import = Import::begin(from, &name, (&mirror, memory), clock).await?;
    import.catch_up().await?;
    done.times.push(("copying", begun.elapsed()));
    done.flaws = import.flaws()?;
    if !kept.is_compared {
        let (begun, [differences, flaws]) = (Instant::now(), import.compare().await?);
        unless(
            differences,
            "the copy is not as the rows; nothing was closed",
        )?;
        kept.is_compared = true;
        DataDir::keep_import(data_dir.root(), &kept)?;
        import.catch_up().await?;
        done.flaws = flaws;
        done.times.push(("comparing", begun.elapsed()));
    }
    done.counts = import.view().counts()?;
    if !wishes.cut_over && !has_closed {
        return Ok(done);
    }
    if !wishes.accept_flaws && !has_closed {
        let advice = "these rows break the rules and would be carried only as they are served: put them right, or say --accept-flaws";
        unless(import.flaws()?, advice)?;
    }
    let why = format!(
        "the registry has moved from the database to node {:?}: have this one join that (ops/DATABASE.md)",
        config.node.name
    );
    let begun = Instant::now();
    let whole = import.close(&why).await?;
    done.counts = whole.view().counts()?;
    whole.stand_alone(&mirror, kept.raft_id, rand::random())?;
    data_dir.end_import(kept.raft_id)?;
    done.times.push(("cutting_over", begun.elapsed()));
    done.is_over = true;
    Ok(done)
}

/// Gives the database its triggers, and takes the data directory: a new one, or that of a node on this database.
async fn prepare(config: &Config, from: &glimpse_sql::Config) -> Result<(DataDir, Kept)> {
    let (root, now) = (&config.node.data_dir, SystemClock::default().wall());
    let refused = |what| {
        Error::Refused(format!(
            "{} is the data directory of {what}: take a new node.data_dir",
            root.display()
        ))
    };
    let there = DataDir::look(root)?
        .map(|_| DataDir::open(root, now))
        .transpose()?;
    let kept: Option<Kept> = there.as_ref().map(DataDir::import).transpose()?.flatten();
    if kept.is_none() && there.as_ref().is_some_and(DataDir::has_registry) {
        return Err(refused(
            "a replicated registry already, and an import begins one",
        ));
    }
    glimpse_sql::require_glance(from).await?;
    glimpse_sql::migrate(from, false).await?;
    let cluster_id = glimpse_sql::identify(from).await?;
    if there
        .as_ref()
        .is_some_and(|it| it.identity().cluster_id != cluster_id)
    {
        return Err(refused("another cluster than that of this database"));
    }
    // What would keep the node from starting is better found before the cut-over.
    for store in &config.stores {
        let owner = Owner {
            cluster: cluster_id.clone(),
            store: store.name.clone(),
        };
        for (place, _) in store.places() {
            owner.claimable(place, false)?;
        }
    }
    let kept = kept.unwrap_or_else(|| Kept {
        raft_id: new_raft_id(),
        is_compared: false,
    });
    DataDir::keep_import(root, &kept)?;
    match there {
        Some(data_dir) => Ok((data_dir, kept)),
        None => Ok((
            DataDir::open_as(root, now, Some(Founder::in_cluster(cluster_id)))?,
            kept,
        )),
    }
}

/// Returns once no import into the data directory is under way.
pub(crate) async fn ended(config: &Config) {
    let is_under_way =
        || !config.registry.is_database() && DataDir::is_importing(&config.node.data_dir);
    if is_under_way() {
        tracing::info!("waiting for `glimpse registry import --cut-over` to end");
    }
    while is_under_way() {
        tokio::time::sleep(LOOK).await;
    }
}
