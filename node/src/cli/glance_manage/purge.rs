//! `glance-manage db purge` and `db purge_images_table`, which remove the rows of what was deleted long ago.

use std::time::Duration;

use glimpse_base::{
    Timestamp,
    clock::{Clock as _, SystemClock},
};
use glimpse_cli::output::{CommandError, CommandResult, Output, show};
use glimpse_config::Config;
use glimpse_registry::{Registry, upkeep::UpkeepCommand};
use serde_json::{Map, Value, json};

use super::with_registry;

const SECONDS_PER_DAY: u64 = 86_400;

/// Glance's defaults.
pub(super) const DEFAULT_AGE: i64 = 30;
pub(super) const DEFAULT_IMAGE_AGE: i64 = 180;
const DEFAULT_MAX_ROWS: i64 = 100;

/// The number of images that one transaction removes.
const IMAGES_PER_COMMAND: usize = 200;

#[derive(Debug, clap::Args)]
pub(super) struct PurgeOptions {
    /// Purge only what was deleted this long ago [default: 30, or 180 for purge_images_table]
    #[arg(
        long = "age_in_days",
        alias = "age",
        value_name = "DAYS",
        allow_negative_numbers = true
    )]
    age_in_days: Option<i64>,
    /// Purge at most this many rows of each table, or all with -1 [default: 100]
    #[arg(long = "max_rows", value_name = "ROWS", allow_negative_numbers = true)]
    max_rows: Option<i64>,
}

/// Which rows a purge removes.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    deleted_before: Timestamp,
    max_rows: u64,
}

impl PurgeOptions {
    /// Returns the limits. As in Glance, the age and the number of rows may also follow the command, in `words`.
    pub(super) fn limits(&self, words: &[&str], default_age: i64) -> Result<Limits, CommandError> {
        let age = choose_number("age_in_days", self.age_in_days, words.first().copied())?;
        let max_rows = choose_number("max_rows", self.max_rows, words.get(1).copied())?;

        let now = SystemClock::default().wall();
        let days = u64::try_from(age.unwrap_or(default_age)).ok();
        let age = days.map(|days| Duration::from_secs(days.saturating_mul(SECONDS_PER_DAY)));
        let Some(deleted_before) = age.and_then(|age| now.checked_sub(age)) else {
            let message = "age_in_days must be from 0 to the number of days since 1970";
            return Err(CommandError::Usage(message.to_owned()));
        };

        let max_rows = match max_rows.unwrap_or(DEFAULT_MAX_ROWS) {
            -1 => u64::MAX,
            rows => u64::try_from(rows)
                .map_err(|_| CommandError::Usage("max_rows must be -1 or more".to_owned()))?,
        };
        Ok(Limits {
            deleted_before: Timestamp(0).plus(deleted_before),
            max_rows,
        })
    }
}

fn choose_number(
    name: &str,
    option: Option<i64>,
    word: Option<&str>,
) -> Result<Option<i64>, CommandError> {
    let Some(word) = word else {
        return Ok(option);
    };
    if option.is_some() {
        return Err(CommandError::Usage(format!("{name} is given twice")));
    }
    let invalid = CommandError::Usage(format!("{name} must be a whole number, not {word:?}"));
    word.parse().map(Some).map_err(|_| invalid)
}

/// Purges every table except `images`.
pub(super) async fn purge_rows(
    database: &glimpse_sql::Config,
    limits: Limits,
    output: Output,
) -> CommandResult {
    let purged =
        glimpse_sql::purge_soft_deleted_rows(database, limits.deleted_before, limits.max_rows)
            .await;
    let purged = purged.map_err(|cause| format!("{}: {cause}", database.target))?;

    let mut report = Map::new();
    for (table, rows) in purged {
        report.insert(table.to_owned(), Value::from(rows));
    }
    Ok(show(&json!({"purged": report}), output))
}

/// Purges `images`, which frees the IDs. It uses the registry, because only that knows which deletions are unfinished.
pub(super) async fn purge_images(config: &Config, limits: Limits, output: Output) -> CommandResult {
    with_registry(config, async |registry| {
        let purged = free_image_ids(registry, limits).await;
        let purged = purged.map_err(|cause| cause.to_string())?;
        Ok(show(&json!({"purged": {"images": purged}}), output))
    })
    .await
}

/// Removes the deleted images, oldest first, and returns their number.
async fn free_image_ids(registry: &Registry, limits: Limits) -> glimpse_registry::Result<u64> {
    let before = limits.deleted_before;
    let view = registry.read().await?;
    let mut due = Vec::new();
    for (id, may_purge) in view.tombstones(None, usize::MAX, before)? {
        if may_purge {
            due.push((view.deleted_at(id)?, id));
        }
    }
    drop(view);
    due.sort_unstable();
    due.truncate(usize::try_from(limits.max_rows).unwrap_or(usize::MAX));

    let mut purged = 0;
    for batch in due.chunks(IMAGES_PER_COMMAND) {
        let ids = Vec::from_iter(batch.iter().map(|(_, id)| *id));
        registry
            .upkeep(UpkeepCommand::Purge { ids, before })
            .await?;
        // The command checks each image again, and skips it without an error.
        let view = registry.read_local();
        for (_, id) in batch {
            purged += u64::from(!view.id_taken(*id)?);
        }
    }
    Ok(purged)
}
