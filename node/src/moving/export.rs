//! From a replicated registry that runs to a database.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_registry::{View, moving::CLOSED};
use glimpse_sql::{Export, Finding, Readiness};

use super::{Error, Result, Scratch, socket::Client, unless};
use crate::clock::SystemClock;

/// Who catches up in so little time is as near as it gets. No key: writers wait for one more such round.
const NEAR: Duration = Duration::from_millis(100);
/// Rounds after which it is given up to get nearer.
const MOST_ROUNDS: usize = 20;

const REFUSED: &str = "the database does not take these: change them, and run this again; the registry goes on as it was";

/// How far it is to go.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Until {
    Looked,
    Copied,
    CutOver,
}

/// What a run has done.
#[derive(Default)]
pub(crate) struct Exported {
    /// How many there were of what, at its beginning.
    pub(crate) counts: Vec<(&'static str, u64)>,
    /// Records that the database had not, or had otherwise.
    pub(crate) written: u64,
    /// Deleted rows that it does not take.
    pub(crate) left_out: Vec<Finding>,
    /// How long its steps took.
    pub(crate) times: Vec<(&'static str, Duration)>,
    /// The database is the registry now.
    pub(crate) is_over: bool,
}

/// Exports the registry of a node. Blocks on that, and on the disk.
pub(crate) async fn run(
    mut node: Client,
    to: &glimpse_sql::Config,
    scratch: &Scratch,
    until: Until,
) -> Result<Exported> {
    let begun = Instant::now();
    node.follow()?;
    let (cluster_id, copy) = node.snapshot(scratch)?;
    let source = copy.view();
    let why = format!(
        "the registry has moved to {}: start this node on that (ops/DATABASE.md)",
        to.target
    );
    let closed = source.note(CLOSED)?;
    if let Some(other) = closed.as_ref().filter(|it| **it != why) {
        return Err(Error::Refused(format!(
            "{other}; see `glimpse registry reopen --help`"
        )));
    }
    let readiness = Export::look(to, &cluster_id, &source).await?;
    let mut done = Exported {
        counts: glimpse_sql::counts(&source)?,
        is_over: closed.is_some() && readiness == Readiness::Open,
        ..Exported::default()
    };
    if done.is_over && until != Until::Looked {
        Export::conclude(to).await?;
    }
    if done.is_over || (until == Until::Looked && readiness != Readiness::Open) {
        return Ok(done);
    }
    let mut export = copied(to, &cluster_id, &source, scratch, REFUSED).await?;
    done.times.push(("copying_and_comparing", begun.elapsed()));
    for _ in 0..MOST_ROUNDS {
        let begun = Instant::now();
        catch_up(&mut node, &mut export).await?;
        if begun.elapsed() < NEAR {
            break;
        }
    }
    done.is_over = until == Until::CutOver || closed.is_some();
    done.written = export.written();
    done.left_out = export.left_out().to_vec();
    if done.is_over {
        let begun = Instant::now();
        cut_over(node, export, &why).await?;
        done.times.push(("cutting_over", begun.elapsed()));
    }
    Ok(done)
}

async fn cut_over(mut node: Client, mut export: Export, why: &str) -> Result<()> {
    let in_doubt = |error| {
        let advice =
            "the registry may be closed now: run this again, or else `glimpse registry reopen`";
        Error::Refused(format!("{}\n{advice}", Error::in_full(&error)))
    };
    node.set_closed(Some(why)).map_err(in_doubt)?;
    if let Err(error) = catch_up(&mut node, &mut export).await {
        // Only where the database is closed for sure: another run may have opened it.
        let is_undone = export.is_still_held().await && node.set_closed(None).is_ok();
        return Err(if is_undone { error } else { in_doubt(error) });
    }
    export.open().await.map_err(|error| {
        Error::Refused(format!(
            "{error}\nthe registry is closed, and the database may be too: run this again"
        ))
    })
}

/// An export that has stored all of a registry at one moment, and found each row to be as it. `if_refused`: what to do
/// about records that the database does not take.
pub(crate) async fn copied(
    to: &glimpse_sql::Config,
    cluster_id: &str,
    source: &View,
    scratch: &Scratch,
    if_refused: &'static str,
) -> Result<Export> {
    let ((path, memory), clock) = (scratch.place(), Arc::new(SystemClock::default()));
    let mut export = Export::begin(to, cluster_id, source, (&path, memory), clock).await?;
    export.copy(source).await?;
    unless(export.refused(), if_refused)?;
    let advice = "the rows are not as the registry; the database stays closed";
    unless(export.compare(source).await?, advice)?;
    Ok(export)
}

/// Carries what has changed, until nothing else has.
async fn catch_up(node: &mut Client, export: &mut Export) -> Result<()> {
    loop {
        let records = node.changes()?;
        let more = records.more;
        export.carry(records).await?;
        if !more {
            return unless(export.refused(), REFUSED);
        }
    }
}
