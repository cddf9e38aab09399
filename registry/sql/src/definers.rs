//! Keeps the triggers working when the database user changes.
//!
//! A MySQL trigger runs as its *definer*, the user who created it. Once that user is dropped or loses its privileges,
//! every write to the trigger's table fails. A migration therefore makes its own user the definer of all triggers, and so
//! does a node whose write is refused.

use crate::{
    Config,
    connection::Connection,
    error::{Error, Result},
    fence,
    migrate::{all_trigger_definitions, connect_and_retry_on_conflict, missing_triggers},
    target::Dialect,
};

/// One of Glimpse's triggers that runs as another user than the connection's.
struct ForeignTrigger {
    name: String,
    table: String,
    definer: String,
    /// The `CREATE TRIGGER` statement.
    definition: String,
}

async fn find_foreign_triggers(db: &mut Connection) -> Result<Vec<ForeignTrigger>> {
    let mut found = Vec::new();
    if db.dialect() == Dialect::Sqlite {
        return Ok(found);
    }
    let definitions = all_trigger_definitions(db.dialect());
    let sql = "SELECT trigger_name, event_object_table, definer, CURRENT_USER() FROM information_schema.triggers \
               WHERE event_object_schema = DATABASE()";
    for mut row in db.query(sql, &[]).await? {
        let (name, table) = (row.text_or_empty(), row.text_or_empty());
        let (definer, user) = (row.text_or_empty(), row.text_or_empty());
        if definer != user
            && let Some((_, definition)) = definitions.iter().find(|(own, _)| *own == name)
        {
            found.push(ForeignTrigger {
                name,
                table,
                definer,
                definition: definition.clone(),
            });
        }
    }
    Ok(found)
}

/// Fails with [`Error::Refused`] if the connection's user cannot become the definer of a trigger.
async fn check_can_be_definer(db: &mut Connection) -> Result<()> {
    // MariaDB runs a trigger without the roles of its definer.
    let sql = "SELECT 1 FROM DUAL WHERE @@version LIKE '%MariaDB%' AND CURRENT_ROLE() IS NOT NULL";
    if db.has_row(sql, &[]).await? {
        let cause = "this user has a role, whose privileges a trigger would lack";
        return Err(Error::Refused(cause.to_owned()));
    }
    fence::check_trigger_privilege(db).await
}

/// Makes the connection's user the definer of all triggers, and returns true if that has changed any. No write to a
/// table can miss its trigger meanwhile.
pub(crate) async fn take_over_triggers(db: &mut Connection) -> Result<bool> {
    db.connect().await?;
    let triggers = find_foreign_triggers(db).await?;
    let Some(first) = triggers.first() else {
        return Ok(false);
    };
    check_can_be_definer(db).await?;

    let sql = "SELECT 1 FROM DUAL WHERE @@version LIKE '%MariaDB%'";
    let is_mariadb = db.has_row(sql, &[]).await?;
    for trigger in &triggers {
        // A missing trigger may belong to a dump that is being loaded, which a statement here could block (see `galera`).
        if db.is_galera() && !missing_triggers(db).await?.is_empty() {
            return Ok(false);
        }
        if is_mariadb {
            let sql = trigger
                .definition
                .replacen("CREATE", "CREATE OR REPLACE", 1);
            db.execute_script(&sql).await?;
        } else if let Err(error) = recreate_under_lock(db, trigger).await {
            // This releases the lock.
            db.disconnect();
            return Err(error);
        }
    }
    tracing::warn!(
        former = first.definer,
        "the database's triggers now run as the user in registry.url"
    );
    Ok(true)
}

/// Replaces a trigger on Oracle's MySQL, which has no statement for that.
async fn recreate_under_lock(db: &mut Connection, trigger: &ForeignTrigger) -> Result<()> {
    let ForeignTrigger { name, table, .. } = trigger;
    db.execute_script(&format!("LOCK TABLES `{table}` WRITE; DROP TRIGGER {name}"))
        .await?;
    db.execute_script(&trigger.definition).await?;
    db.execute_script("UNLOCK TABLES").await
}

/// Returns a warning if the triggers run as another user, and the configured user cannot take them over.
pub async fn trigger_definer_warning(config: &Config) -> Result<Option<String>> {
    connect_and_retry_on_conflict(config, async |db| {
        let Some(trigger) = find_foreign_triggers(db).await?.pop() else {
            return Ok(None);
        };
        match check_can_be_definer(db).await {
            Ok(()) => Ok(None),
            Err(Error::Refused(cause)) => Ok(Some(format!(
                "the database's triggers run as {}, so images cannot be changed without that user. Before you drop \
                 it, correct the following and run `glimpse registry migrate`: {cause}",
                trigger.definer
            ))),
            Err(error) => Err(error),
        }
    })
    .await
}
