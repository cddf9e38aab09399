//! The read-only registry commands: `glimpse registry check`, `stats`, `compare` and `backup`.

use std::{path::Path, sync::Arc};

use glimpse_base::{
    Timestamp,
    clock::{Clock as _, SystemClock},
    data_dir::read_store_roots,
    text::terminal::escape_inline,
};
use glimpse_registry::{audit::Audit, mirror::Mirror, moving::CLOSED};
use glimpse_sql::{Config as Database, Finding};

use super::{CommandContext, CommandOutput, Secrets};
use crate::{
    backup,
    migration::{Error, Result, ScratchDir},
};

pub(super) fn now() -> Timestamp {
    Timestamp(0).plus(SystemClock::default().wall())
}

/// Copies the registry from a database into a local file, and returns the copy and a finding for each invalid row.
pub(super) async fn mirror_database_locally(
    database: &Database,
    scratch: &ScratchDir,
) -> Result<(Mirror, Vec<Finding>)> {
    let mut copy = scratch.create_empty_registry_copy()?;
    let flaws = glimpse_sql::read(database, &mut copy, now()).await?;
    Ok((copy, flaws))
}

/// Returns a finding if a migration has closed the registry for the reason `why`, because no node will serve it then.
fn closed_registry_finding(why: Option<String>) -> Option<Finding> {
    why.map(|why| Finding::new("the registry", format!("it is closed: {why}")))
}

pub(super) async fn check_registry_integrity(context: &CommandContext) -> Result<CommandOutput> {
    let config = &context.config;
    let scratch = ScratchDir::new(&context.config)?;
    if let Some(database) = context.configured_database_settings()? {
        let clock = Arc::new(SystemClock::default());
        let mut findings =
            glimpse_sql::check(&database, scratch.create_empty_registry_copy()?, clock).await?;
        let closed = glimpse_sql::closed(&database).await?;
        findings.extend(closed_registry_finding(closed));
        return Ok(CommandOutput::Findings(findings, "findings"));
    }
    let (_, copy) = context.connect_node()?.fetch_registry_snapshot(&scratch)?;
    let stores = config.stores.iter().map(|store| store.name.clone());
    let mut audit = Audit::new(
        &copy.view(),
        glimpse_workers::registry_auditor::terms(
            &config.workers.registry_auditor,
            0,
            stores.collect(),
        ),
    );
    loop {
        if let Some(flaws) = audit.advance(usize::MAX)? {
            let flaws = flaws.into_iter().filter(|flaw| !flaw.remedy.is_routine());
            let findings = flaws.map(|flaw| Finding::new(flaw.subject, flaw.wrong));
            let findings = findings.chain(closed_registry_finding(copy.view().note(CLOSED)?));
            return Ok(CommandOutput::Findings(findings.collect(), "findings"));
        }
    }
}

pub(super) async fn show_registry_stats(context: &CommandContext) -> Result<CommandOutput> {
    if let Some(database) = context.configured_database_settings()? {
        let stats = glimpse_sql::stats(&database).await?;
        return Ok(CommandOutput::Record(stats.into_iter().collect()));
    }
    let scratch = ScratchDir::new(&context.config)?;
    let (_, copy) = context.connect_node()?.fetch_registry_snapshot(&scratch)?;
    let changes = [("changes", copy.applied())].into_iter();
    let stats = changes.chain(glimpse_sql::counts(&copy.view())?);
    Ok(CommandOutput::Record(stats.collect()))
}

pub(super) async fn back_up_registry(
    context: &CommandContext,
    file: &Path,
) -> Result<CommandOutput> {
    if file.exists() {
        return Err(Error::Refused(format!("{} already exists", file.display())));
    }
    let node = &context.config.node;
    let scratch = ScratchDir::new(&context.config)?;
    let (cluster_id, copy) = match context.configured_database_settings()? {
        Some(database) => (
            glimpse_sql::identify(&database).await?,
            mirror_database_locally(&database, &scratch).await?.0,
        ),
        None => context.connect_node()?.fetch_registry_snapshot(&scratch)?,
    };
    if let Some(why) = copy.view().note(CLOSED)? {
        // Fail, so that a forgotten scheduled job does not keep writing useless backups.
        return Err(Error::Refused(format!(
            "the registry is closed, so a backup would be incomplete: {}",
            escape_inline(&why)
        )));
    }
    let view = copy.view();
    let stores = read_store_roots(&node.data_dir)?;
    let written = backup::write(file, &cluster_id, &node.name, stores, &view);
    let bytes = written.map_err(|error| Error::Refused(error.to_string()))?;
    let bytes = [("bytes", bytes)].into_iter();
    let stats = bytes.chain(glimpse_sql::counts(&view)?);
    Ok(CommandOutput::Record(stats.collect()))
}

/// One of the two registries that `glimpse registry compare` compares.
enum Side {
    Database(Box<Database>),
    Copy(Box<Mirror>),
}

fn open_registry_for_comparison(
    context: &CommandContext,
    name: &str,
    secrets: &Secrets,
    scratch: &ScratchDir,
) -> Result<Side> {
    Ok(match (name, context.configured_database_settings()?) {
        ("this", Some(database)) => Side::Database(Box::new(database)),
        ("this", None) => Side::Copy(Box::new(
            context.connect_node()?.fetch_registry_snapshot(scratch)?.1,
        )),
        _ if name.contains("://") => {
            Side::Database(Box::new(context.database_config_from_url(name, secrets)?))
        }
        _ => {
            let opened = backup::open_backup(Path::new(name));
            let (_, mut snapshot) = opened.map_err(|error| Error::Refused(error.to_string()))?;
            let mut copy = scratch.create_empty_registry_copy()?;
            copy.load(&mut snapshot)?;
            Side::Copy(Box::new(copy))
        }
    })
}

pub(super) async fn compare_registries(
    context: &CommandContext,
    [a, b]: [&String; 2],
    secrets: &Secrets,
) -> Result<CommandOutput> {
    let scratch = ScratchDir::new(&context.config)?;
    let (copy, rows, names) = match (
        open_registry_for_comparison(context, a, secrets, &scratch)?,
        open_registry_for_comparison(context, b, secrets, &scratch)?,
    ) {
        (Side::Copy(a), Side::Copy(b)) => {
            let found = glimpse_sql::differences([&a.view(), &b.view()], ["A", "B"])?;
            return Ok(CommandOutput::Findings(found, "differences"));
        }
        (Side::Copy(a), Side::Database(b)) => (*a, b, ["A", "B"]),
        (Side::Database(a), Side::Copy(b)) => (*b, a, ["B", "A"]),
        (Side::Database(a), Side::Database(b)) => (
            mirror_database_locally(&a, &scratch).await?.0,
            b,
            ["A", "B"],
        ),
    };
    let found = glimpse_sql::compare(&copy.view(), &rows, names, now()).await?;
    Ok(CommandOutput::Findings(found, "differences"))
}
