//! Exports a running replicated registry to a database.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::clock::SystemClock;
use glimpse_registry::{View, moving::CLOSED};
use glimpse_sql::{Export, Finding, Readiness};

use super::{Error, Result, ScratchDir, fail_on_findings, socket::Client};

/// Once one round of copying recent changes takes less than this, the database is current enough to switch to. Writes
/// are blocked for about one more such round during the switch.
const CAUGHT_UP_ROUND_TIME: Duration = Duration::from_millis(100);
/// Maximum number of rounds of copying recent changes. After that the export proceeds even if the rounds are slow.
const MAX_CATCH_UP_ROUNDS: usize = 20;

const REFUSED: &str = "the database rejected these records: fix them and run this command again; the registry is \
    unchanged and still in use";

/// The stage at which an export stops.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExportStage {
    Checked,
    Copied,
    CutOver,
}

/// The result of an export run.
#[derive(Default)]
pub(crate) struct Exported {
    /// The number of records of each kind at the start of the run.
    pub(crate) counts: Vec<(&'static str, u64)>,
    /// The number of records that were missing or different in the database.
    pub(crate) written: u64,
    /// Soft-deleted rows that the database does not accept.
    pub(crate) left_out: Vec<Finding>,
    /// The duration of each step.
    pub(crate) times: Vec<(&'static str, Duration)>,
    /// Whether the cut-over is complete, so that the database holds the live registry.
    pub(crate) is_cut_over: bool,
}

/// Exports a node's registry to the database `to`. Blocks the thread on the node's socket and on disk I/O.
pub(crate) async fn export_registry_to_database(
    mut node: Client,
    to: &glimpse_sql::Config,
    scratch: &ScratchDir,
    until: ExportStage,
) -> Result<Exported> {
    let started = Instant::now();
    node.start_recording_changes()?;
    let (cluster_id, copy) = node.fetch_registry_snapshot(scratch)?;
    let source = copy.view();

    // Do not reword this text. It is stored in the registry as the reason for closing it, and a repeated export
    // recognizes its earlier attempt, perhaps made by an older version, by comparing the text.
    let why = format!(
        "the registry has moved to {}: start this node on that (docs/migrate.md)",
        to.target
    );
    let closed = source.note(CLOSED)?;
    if let Some(other) = closed.as_ref().filter(|reason| **reason != why) {
        return Err(Error::Refused(format!(
            "{other}; see `glimpse registry reopen --help`"
        )));
    }

    let readiness = Export::check_readiness(to, &cluster_id, &source).await?;
    let mut done = Exported {
        counts: glimpse_sql::counts(&source)?,
        is_cut_over: closed.is_some() && readiness == Readiness::Open,
        ..Exported::default()
    };
    if done.is_cut_over && until != ExportStage::Checked {
        Export::conclude(to).await?;
    }
    if done.is_cut_over || (until == ExportStage::Checked && readiness != Readiness::Open) {
        return Ok(done);
    }

    let mut export = export_and_verify_registry(to, &cluster_id, &source, scratch, REFUSED).await?;
    done.times
        .push(("copying_and_comparing", started.elapsed()));

    for _ in 0..MAX_CATCH_UP_ROUNDS {
        let started = Instant::now();
        export_remaining_changes(&mut node, &mut export).await?;
        if started.elapsed() < CAUGHT_UP_ROUND_TIME {
            break;
        }
    }

    done.is_cut_over = until == ExportStage::CutOver || closed.is_some();
    done.written = export.written();
    done.left_out = export.left_out().to_vec();
    if done.is_cut_over {
        let started = Instant::now();
        switch_registry_to_database(node, export, &why).await?;
        done.times.push(("cutting_over", started.elapsed()));
    }
    Ok(done)
}

async fn switch_registry_to_database(
    mut node: Client,
    mut export: Export,
    why: &str,
) -> Result<()> {
    let in_doubt = |error| {
        let advice = "the registry may be closed now: run this command again, or see `glimpse registry reopen --help`";
        Error::Refused(format!("{}\n{advice}", Error::format_with_findings(&error)))
    };
    node.close_or_reopen_registry(Some(why)).map_err(in_doubt)?;
    if let Err(error) = export_remaining_changes(&mut node, &mut export).await {
        // Reopen the replicated registry only if the database is certainly not in use yet. Another export may have
        // opened the database, and the two must never serve at the same time.
        let is_undone = export.is_still_held().await && node.close_or_reopen_registry(None).is_ok();
        return Err(if is_undone { error } else { in_doubt(error) });
    }
    export.open().await.map_err(|error| {
        Error::Refused(format!(
            "{error}\nthe registry is closed, and the database may be closed too: run this command again"
        ))
    })
}

/// Copies a snapshot of the registry to the database, verifies every row against it, and returns the unfinished export.
/// `if_refused` is the advice to show if the database rejects any records.
pub(crate) async fn export_and_verify_registry(
    to: &glimpse_sql::Config,
    cluster_id: &str,
    source: &View,
    scratch: &ScratchDir,
    if_refused: &'static str,
) -> Result<Export> {
    let (path, memory) = scratch.new_path_with_memory_budget();
    let clock = Arc::new(SystemClock::default());
    let mut export = Export::begin(to, cluster_id, source, (&path, memory), clock).await?;
    export.copy(source).await?;
    fail_on_findings(export.refused(), if_refused)?;
    let advice = "the exported rows differ from the registry; the database stays closed";
    fail_on_findings(export.compare(source).await?, advice)?;
    Ok(export)
}

/// Copies changed records to the database until no changes are left.
async fn export_remaining_changes(node: &mut Client, export: &mut Export) -> Result<()> {
    loop {
        let records = node.fetch_registry_changes()?;
        let more = records.more;
        export.store_batch(records).await?;
        if !more {
            return fail_on_findings(export.refused(), REFUSED);
        }
    }
}
