//! The read-only registry commands: `glimpse registry check`, `stats`, `compare` and `backup`.

use std::{path::Path, sync::Arc};

use glimpse_host::{clock::SystemClock, data_dir::read_store_roots, terminal::escape_inline};
use glimpse_registry::{audit::Audit, image::Timestamp, mirror::Mirror, moving::CLOSED};
use glimpse_replication::Clock as _;
use glimpse_sql::{Config as Database, Finding};

use super::{CommandContext, CommandOutput, Secrets, object};
use crate::{
    backup,
    migration::{Error, Result, ScratchDir},
};

fn now() -> Timestamp {
    Timestamp(0).plus(SystemClock::default().wall())
}

/// Reads a database into a local copy, and returns it with the findings about invalid rows.
pub(super) async fn read(
    database: &Database,
    scratch: &ScratchDir,
) -> Result<(Mirror, Vec<Finding>)> {
    let mut copy = scratch.mirror()?;
    let flaws = glimpse_sql::read(database, &mut copy, now()).await?;
    Ok((copy, flaws))
}

/// Reports a closed registry as a finding, because no node will serve it.
fn closed_finding(why: Option<String>) -> Option<Finding> {
    why.map(|why| Finding::new("the registry", format!("it is closed: {why}")))
}

pub(super) async fn check(scene: &CommandContext) -> Result<CommandOutput> {
    let (config, scratch) = (&scene.config, ScratchDir::new(&scene.config)?);
    if let Some(database) = scene.configured_database()? {
        let findings = glimpse_sql::check(
            &database,
            scratch.mirror()?,
            Arc::new(SystemClock::default()),
        );
        let mut findings = findings.await?;
        findings.extend(closed_finding(glimpse_sql::closed(&database).await?));
        return Ok(CommandOutput::Findings(findings, "findings"));
    }
    let (_, copy) = scene.connect_node()?.snapshot(&scratch)?;
    let stores = config.stores.iter().map(|store| store.name.clone());
    let mut audit = Audit::new(
        &copy.view(),
        config.workers.registry_auditor.terms(0, stores.collect()),
    );
    loop {
        if let Some(flaws) = audit.advance(usize::MAX)? {
            let flaws = flaws.into_iter().filter(|flaw| !flaw.remedy.is_routine());
            let findings = flaws.map(|flaw| Finding::new(flaw.subject, flaw.wrong));
            let findings = findings.chain(closed_finding(copy.view().note(CLOSED)?));
            return Ok(CommandOutput::Findings(findings.collect(), "findings"));
        }
    }
}

pub(super) async fn stats(scene: &CommandContext) -> Result<CommandOutput> {
    if let Some(database) = scene.configured_database()? {
        return Ok(CommandOutput::Record(object(
            glimpse_sql::stats(&database).await?,
        )));
    }
    let scratch = ScratchDir::new(&scene.config)?;
    let (_, copy) = scene.connect_node()?.snapshot(&scratch)?;
    let changes = [("changes", copy.applied())].into_iter();
    Ok(CommandOutput::Record(object(
        changes.chain(glimpse_sql::counts(&copy.view())?),
    )))
}

pub(super) async fn backup(scene: &CommandContext, file: &Path) -> Result<CommandOutput> {
    if file.exists() {
        return Err(Error::Refused(format!("{} exists already", file.display())));
    }
    let (node, scratch) = (&scene.config.node, ScratchDir::new(&scene.config)?);
    let (cluster_id, copy) = match scene.configured_database()? {
        Some(database) => (
            glimpse_sql::identify(&database).await?,
            read(&database, &scratch).await?.0,
        ),
        None => scene.connect_node()?.snapshot(&scratch)?,
    };
    if let Some(why) = copy.view().note(CLOSED)? {
        // Fail, so that a forgotten scheduled job does not keep writing useless backups.
        return Err(Error::Refused(format!(
            "it is closed, so a backup would not have all: {}",
            escape_inline(&why)
        )));
    }
    let (view, stores) = (copy.view(), read_store_roots(&node.data_dir)?);
    let written = backup::write(file, &cluster_id, &node.name, stores, &view);
    let bytes = written.map_err(|error| Error::Refused(error.to_string()))?;
    Ok(CommandOutput::Record(object(
        [("bytes", bytes)]
            .into_iter()
            .chain(glimpse_sql::counts(&view)?),
    )))
}

/// One side of a comparison.
enum Side {
    Database(Box<Database>),
    Copy(Mirror),
}

fn open_side(
    scene: &CommandContext,
    said: &str,
    secrets: &Secrets,
    scratch: &ScratchDir,
) -> Result<Side> {
    Ok(match (said, scene.configured_database()?) {
        ("this", Some(database)) => Side::Database(Box::new(database)),
        ("this", None) => Side::Copy(scene.connect_node()?.snapshot(scratch)?.1),
        _ if said.contains("://") => Side::Database(Box::new(scene.database_at(said, secrets)?)),
        _ => {
            let opened = backup::open(Path::new(said));
            let (_, mut snapshot) = opened.map_err(|error| Error::Refused(error.to_string()))?;
            let mut copy = scratch.mirror()?;
            copy.load(&mut snapshot)?;
            Side::Copy(copy)
        }
    })
}

pub(super) async fn compare(
    scene: &CommandContext,
    [a, b]: [&String; 2],
    secrets: &Secrets,
) -> Result<CommandOutput> {
    let scratch = ScratchDir::new(&scene.config)?;
    let (copy, rows, names) = match (
        open_side(scene, a, secrets, &scratch)?,
        open_side(scene, b, secrets, &scratch)?,
    ) {
        (Side::Copy(a), Side::Copy(b)) => {
            let found = glimpse_sql::differences([&a.view(), &b.view()], ["A", "B"])?;
            return Ok(CommandOutput::Findings(found, "differences"));
        }
        (Side::Copy(a), Side::Database(b)) => (a, b, ["A", "B"]),
        (Side::Database(a), Side::Copy(b)) => (b, a, ["B", "A"]),
        (Side::Database(a), Side::Database(b)) => (read(&a, &scratch).await?.0, b, ["A", "B"]),
    };
    let found = glimpse_sql::compare(&copy.view(), &rows, names, now()).await?;
    Ok(CommandOutput::Findings(found, "differences"))
}
