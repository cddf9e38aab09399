//! `glimpse registry unmigrate`: reports what a return to Glance would leave behind. With `--yes`, it also settles what
//! it can and removes Glimpse from the database.

use glimpse_base::text::terminal::escape_inline;
use glimpse_cli::{arguments::ConfigFile, output::table};
use glimpse_config::Config;
use glimpse_registry::moving::CLOSED;
use glimpse_sql::{Config as Database, Error as DatabaseError};
use serde_json::{Value, json};

use super::{
    CommandContext, CommandOutput, inspection,
    stranded::{Findings, Kind},
};
use crate::migration::{Error, Result, ScratchDir};

pub(super) async fn run(
    context: &CommandContext,
    database: &Database,
    file: &ConfigFile,
    is_confirmed: bool,
) -> Result<CommandOutput> {
    let config = file
        .load()
        .map_err(|error| Error::Refused(error.to_string()))?;

    let mut obstacle = None;
    match glimpse_sql::require_trigger_removal(database).await {
        Err(DatabaseError::InTheWay(why)) if is_confirmed => {
            return Err(Error::Refused(format!("nothing was changed: {why}")));
        }
        Err(error @ (DatabaseError::InTheWay(_) | DatabaseError::ReadOnly(_))) if !is_confirmed => {
            obstacle = Some(error.to_string());
        }
        checked => checked?,
    }
    // A running node would change what has to be settled.
    if is_confirmed {
        glimpse_sql::require_stopped_nodes(database).await?;
    }

    let mut findings = match inspect(context, database, &config).await {
        Ok(findings) => findings,
        Err(error @ Error::Database(DatabaseError::Lost(_) | DatabaseError::Conflict(_))) => {
            return Err(error);
        }
        // Damaged records or an unfinished migration must not prevent the removal, which is how they are repaired.
        Err(error) => {
            let mut findings = Findings::default();
            findings.add(Kind::Unchecked, error.to_string());
            findings
        }
    };
    if let Some(why) = obstacle {
        findings.add(Kind::Triggers, why);
    }

    if is_confirmed {
        glimpse_sql::settle_and_remove(database, &findings.settlement).await?;
    }
    Ok(format_report(&findings, is_confirmed))
}

async fn inspect(
    context: &CommandContext,
    database: &Database,
    config: &Config,
) -> Result<Findings> {
    let scratch = ScratchDir::new(&context.config)?;
    let (copy, _) = inspection::mirror_database_locally(database, &scratch).await?;
    let view = copy.view();
    // After a cut-over, the unfinished work belongs to the other metadata backend.
    if view.note(CLOSED)?.is_some() {
        return Ok(Findings::default());
    }

    let s3 = glimpse_glance::database::s3_keys(config)
        .scan(database)
        .await?;
    Findings::collect(config, &view, s3, inspection::now())
}

fn format_report(findings: &Findings, is_removed: bool) -> CommandOutput {
    let mut entries = Vec::new();
    let mut text = String::new();
    for (kind, subjects) in &findings.subjects {
        let (name, problem, remedy) = kind.describe();
        let settlement = kind.settlement();
        let (label, next) = match settlement {
            Some(done) if is_removed => ("Settled", done.to_owned()),
            Some(done) => ("Stranded", format!("{remedy} With --yes: {done}")),
            None => ("Stranded", remedy.to_owned()),
        };

        text += &format!("{label}: {problem}\n");
        for subject in subjects {
            text += &format!("    {}\n", escape_inline(subject));
        }
        text += &format!("  {next}\n\n");
        entries.push(json!({
            "kind": name,
            "problem": problem,
            "subjects": subjects,
            "settled": is_removed && settlement.is_some(),
            "remedy": next,
        }));
    }

    if !is_removed {
        if entries.is_empty() {
            text += "Nothing would be stranded.\n";
        }
        text += "Nothing was changed. To remove Glimpse from the database, stop the nodes and add --yes.\n";
    }
    text += &table(&json!({"removed": is_removed}));
    let report = json!({"removed": is_removed, "findings": Value::Array(entries)});
    if is_removed {
        CommandOutput::Report(report, text)
    } else {
        CommandOutput::Unconfirmed(report, text)
    }
}
