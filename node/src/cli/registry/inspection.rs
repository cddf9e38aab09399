//! The read-only registry commands: `glimpse registry check`, `stats`, `compare` and `backup`.

use std::{path::Path, sync::Arc};

use glimpse_host::{clock::SystemClock, data_dir::read_store_roots, terminal::plain};
use glimpse_registry::{audit::Audit, image::Timestamp, mirror::Mirror, moving::CLOSED};
use glimpse_replication::Clock as _;
use glimpse_sql::{Config as Database, Finding};

use super::{Said, Scene, Secrets, object};
use crate::{
    backup,
    migration::{Error, Result, Scratch},
};

fn now() -> Timestamp {
    Timestamp(0).plus(SystemClock::default().wall())
}

/// Reads a database into a local copy, and returns it with the findings about invalid rows.
pub(super) async fn read(database: &Database, scratch: &Scratch) -> Result<(Mirror, Vec<Finding>)> {
    let mut copy = scratch.mirror()?;
    let flaws = glimpse_sql::read(database, &mut copy, now()).await?;
    Ok((copy, flaws))
}

/// Reports a closed registry as a finding, because no node will serve it.
fn closed(why: Option<String>) -> Option<Finding> {
    why.map(|why| Finding::new("the registry", format!("it is closed: {why}")))
}

pub(super) async fn check(scene: &Scene) -> Result<Said> {
    let (config, scratch) = (&scene.config, Scratch::new(&scene.config)?);
    if let Some(database) = scene.own()? {
        let findings = glimpse_sql::check(
            &database,
            scratch.mirror()?,
            Arc::new(SystemClock::default()),
        );
        let mut findings = findings.await?;
        findings.extend(closed(glimpse_sql::closed(&database).await?));
        return Ok(Said::Findings(findings, "findings"));
    }
    let (_, copy) = scene.node()?.snapshot(&scratch)?;
    let stores = config.stores.iter().map(|store| store.name.clone());
    let mut audit = Audit::new(
        &copy.view(),
        config.workers.registry_auditor.terms(0, stores.collect()),
    );
    loop {
        if let Some(flaws) = audit.advance(usize::MAX)? {
            let flaws = flaws.into_iter().filter(|flaw| !flaw.remedy.is_routine());
            let findings = flaws.map(|flaw| Finding::new(flaw.subject, flaw.wrong));
            let findings = findings.chain(closed(copy.view().note(CLOSED)?));
            return Ok(Said::Findings(findings.collect(), "findings"));
        }
    }
}

pub(super) async fn stats(scene: &Scene) -> Result<Said> {
    if let Some(database) = scene.own()? {
        return Ok(Said::Thing(object(glimpse_sql::stats(&database).await?)));
    }
    let scratch = Scratch::new(&scene.config)?;
    let (_, copy) = scene.node()?.snapshot(&scratch)?;
    let changes = [("changes", copy.applied())].into_iter();
    Ok(Said::Thing(object(
        changes.chain(glimpse_sql::counts(&copy.view())?),
    )))
}

pub(super) async fn backup(scene: &Scene, file: &Path) -> Result<Said> {
    if file.exists() {
        return Err(Error::Refused(format!("{} exists already", file.display())));
    }
    let (node, scratch) = (&scene.config.node, Scratch::new(&scene.config)?);
    let (cluster_id, copy) = match scene.own()? {
        Some(database) => (
            glimpse_sql::identify(&database).await?,
            read(&database, &scratch).await?.0,
        ),
        None => scene.node()?.snapshot(&scratch)?,
    };
    if let Some(why) = copy.view().note(CLOSED)? {
        // Fail, so that a forgotten scheduled job does not keep writing useless backups.
        return Err(Error::Refused(format!(
            "it is closed, so a backup would not have all: {}",
            plain(&why)
        )));
    }
    let (view, stores) = (copy.view(), read_store_roots(&node.data_dir)?);
    let written = backup::write(file, &cluster_id, &node.name, stores, &view);
    let bytes = written.map_err(|error| Error::Refused(error.to_string()))?;
    Ok(Said::Thing(object(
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

fn side(scene: &Scene, said: &str, secrets: &Secrets, scratch: &Scratch) -> Result<Side> {
    Ok(match (said, scene.own()?) {
        ("this", Some(database)) => Side::Database(Box::new(database)),
        ("this", None) => Side::Copy(scene.node()?.snapshot(scratch)?.1),
        _ if said.contains("://") => Side::Database(Box::new(scene.at(said, secrets)?)),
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
    scene: &Scene,
    [a, b]: [&String; 2],
    secrets: &Secrets,
) -> Result<Said> {
    let scratch = Scratch::new(&scene.config)?;
    let (copy, rows, names) = match (
        side(scene, a, secrets, &scratch)?,
        side(scene, b, secrets, &scratch)?,
    ) {
        (Side::Copy(a), Side::Copy(b)) => {
            let found = glimpse_sql::differences([&a.view(), &b.view()], ["A", "B"])?;
            return Ok(Said::Findings(found, "differences"));
        }
        (Side::Copy(a), Side::Database(b)) => (a, b, ["A", "B"]),
        (Side::Database(a), Side::Copy(b)) => (b, a, ["B", "A"]),
        (Side::Database(a), Side::Database(b)) => (read(&a, &scratch).await?.0, b, ["A", "B"]),
    };
    let found = glimpse_sql::compare(&copy.view(), &rows, names, now()).await?;
    Ok(Said::Findings(found, "differences"))
}
