//! Decides whether a database has a schema of Glance that nodes can use.
//!
//! Glance also adds a revision for a release that only rewrites data. So a revision that is newer than this build is
//! accepted if it has exactly the known tables and columns.

use std::collections::BTreeSet;

use crate::{
    connection::Connection,
    error::{Error, Result},
    schema::{CACHE_TABLES, GLANCE_REVISION, GLANCE_TABLES},
};

/// The revisions of Wallaby to 2023.2. They differ from [`GLANCE_REVISION`] only in that they lack [`CACHE_TABLES`].
const EARLIER_REVISIONS: [&str; 5] = [
    "wallaby_contract01",
    "xena_contract01",
    "yoga_contract01",
    "zed_contract01",
    "2023_1_contract01",
];

/// The revisions that are known to have all of [`GLANCE_TABLES`].
const CURRENT_REVISIONS: [&str; 3] = [GLANCE_REVISION, "2027_1_expand01", "2027_1_contract01"];

/// The prefixes of tables that are no part of Glance's schema. `migrate_version` is left over from before Ocata.
const OTHER_TABLES: [&str; 3] = ["glimpse_", "sqlite_", "migrate_version"];

/// How a schema's revisions relate to those that this build knows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Age {
    Earlier,
    Current,
    Later,
}

impl Age {
    /// Returns `None` for a schema that is too old, or on which no migration has ever finished.
    fn of(revisions: &[String]) -> Option<Self> {
        if EARLIER_REVISIONS.iter().any(|known| revisions == [*known]) {
            return Some(Self::Earlier);
        }

        // Names begin with the year since 2023.1, and thus sort by age. During Glance's rolling upgrade, the new
        // release's `expand` revision is listed beside the old one's `contract` revision.
        let mut names = revisions.iter().map(String::as_str);
        let are_recent = names
            .clone()
            .all(|name| name.starts_with('2') && name >= GLANCE_REVISION);
        if !are_recent || !names.clone().any(|name| name.contains("_contract")) {
            None
        } else if names.all(|name| CURRENT_REVISIONS.contains(&name)) {
            Some(Self::Current)
        } else {
            Some(Self::Later)
        }
    }
}

/// Returns the revisions that Glance's schema is at. `tables` are the names of the database's tables.
pub(crate) async fn read_revisions(
    db: &mut Connection,
    tables: &BTreeSet<String>,
) -> Result<Vec<String>> {
    if !tables.contains("alembic_version") {
        return Ok(Vec::new());
    }
    let sql = "SELECT version_num FROM alembic_version";
    db.query_text_column(sql, &[]).await
}

/// Verifies that the database has Glance's tables, at a revision that nodes can use.
pub(crate) async fn verify_glance_schema(
    db: &mut Connection,
    tables: &BTreeSet<String>,
) -> Result<()> {
    if tables.is_empty() {
        return Err(Error::Schema(
            "the database is empty; check that the URL names the right database".to_owned(),
        ));
    }
    let revisions = read_revisions(db, tables).await?;
    let Some(age) = Age::of(&revisions) else {
        return Err(Error::Schema(format!(
            "Glance's schema is at the revisions {revisions:?}, so it is older than Glance 22 (Wallaby) or only partly \
             migrated. Run `glance-manage db sync` from that release of Glance or a later one"
        )));
    };

    if age == Age::Later
        && let Some(difference) = find_difference(db, tables).await?
    {
        return Err(Error::Schema(format!(
            "Glance's schema is at the revisions {revisions:?}, and its tables differ from those of Glance 2027.1: \
             {difference}. If Glance has made this change, use a newer version of Glimpse"
        )));
    }

    for table in GLANCE_TABLES {
        if age == Age::Earlier && CACHE_TABLES.contains(&table.name) {
            continue;
        }
        match db.execute_script(&table.column_check_query()).await {
            Err(Error::Schema(cause)) => {
                let name = table.name;
                return Err(Error::Schema(format!(
                    "the table {name} does not match the schema revision: {cause}"
                )));
            }
            probed => probed?,
        }
    }
    Ok(())
}

/// Describes the first table or column that is missing or new. A new one may hold something that nodes would have to
/// obey, such as a restriction of access.
async fn find_difference(db: &mut Connection, tables: &BTreeSet<String>) -> Result<Option<String>> {
    for table in GLANCE_TABLES {
        let name = table.name;
        if !tables.contains(name) {
            return Ok(Some(format!("the table {name} is missing")));
        }

        let found = db.column_names(name).await?;
        let found = BTreeSet::from_iter(found.iter().map(String::as_str));
        let known = BTreeSet::from_iter(table.column_names().map(|name| name.trim_matches('`')));
        if let Some(column) = known.difference(&found).next() {
            return Ok(Some(format!("the column {name}.{column} is missing")));
        }
        if let Some(column) = found.difference(&known).next() {
            return Ok(Some(format!("the column {name}.{column} is new")));
        }
    }

    let new = tables.iter().find(|name| {
        !GLANCE_TABLES
            .iter()
            .any(|table| table.name == name.as_str())
            && !OTHER_TABLES.iter().any(|prefix| name.starts_with(prefix))
    });
    Ok(new.map(|name| format!("the table {name} is new")))
}
