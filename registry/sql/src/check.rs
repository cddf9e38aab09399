//! Looks at a whole database in one snapshot, and changes nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use glimpse_registry::{
    mirror::{FLAW, Mirror},
    record::Key,
};
use glimpse_replication::Clock;

use crate::{
    Config, Finding,
    compare::{MOST, survey},
    connection::Connection,
    error::Result,
    ledger,
    migrate::{again, connect, identify, verify},
    schema::{GLANCE, IMAGE, METADEFS, OURS, TASK},
    session::Session,
};

/// What is wrong with a database.
#[derive(Default)]
pub(crate) struct Checked {
    /// Records that are not what their rows say, though the inbox does not tell of it.
    pub(crate) behind: Vec<Finding>,
    /// Rows that break the rules.
    pub(crate) flaws: Vec<Finding>,
}

/// Finds rows that break the rules, and records that are not what their rows say though the inbox does not tell of it.
/// `scratch`: an empty mirror. Blocks on its file.
pub async fn check(
    config: &Config,
    scratch: Mirror,
    clock: Arc<dyn Clock>,
) -> Result<Vec<Finding>> {
    let mut session = Session::new(config, &identify(config).await?, scratch, clock)?;
    let Checked { behind, flaws } = session.check().await?;
    session.db.close().await;
    let mut findings = [behind, flaws].concat();
    findings.sort();
    Ok(findings)
}

impl Session {
    /// Brings the mirror up to date, and compares it with all rows of that moment.
    pub(crate) async fn check(&mut self) -> Result<Checked> {
        self.db.begin_snapshot().await?;
        let head = ledger::head(&mut self.db, false).await?;
        self.follow(&head).await?;
        let waiting = ledger::inbox(&mut self.db, usize::MAX >> 1).await?;
        let waiting = (waiting.into_iter()).map(|it| (it.kind, it.subject.to_ascii_lowercase()));
        let (waiting, view) = (BTreeSet::from_iter(waiting), self.mirror.view());
        let mut flaws = BTreeMap::from_iter(view.notes_under(FLAW, MOST)?);
        let (mut checked, now) = (Checked::default(), self.now());
        survey(&mut self.db, &self.config, &view, now, |change| {
            let (kind, subject) = match &change.key {
                Key::Image(id) => (IMAGE, id.to_string()),
                Key::Task(id) => (TASK, id.to_string()),
                Key::Namespace(_) | Key::ResourceType(_) => (METADEFS, String::new()),
                Key::Delete(_) | Key::Cluster | Key::Note(_) => return change.note_flaw(&mut flaws),
            };
            if !waiting.contains(&(kind.to_owned(), subject)) && checked.behind.len() < MOST {
                let wrong = "its rows were changed past the triggers: run `glimpse registry migrate --again`";
                checked.behind.push(Finding::new(change.subject(), wrong));
            }
        })
        .await?;
        checked.flaws = orphans(&mut self.db).await?;
        let flaws = flaws.into_iter();
        (checked.flaws).extend(flaws.map(|(subject, wrong)| Finding::new(subject, wrong)));
        self.db.commit().await?;
        Ok(checked)
    }
}

/// Rows of images that are not there, which foreign keys prevent only where they are checked.
pub(crate) async fn orphans(db: &mut Connection) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for table in GLANCE
        .iter()
        .filter(|it| it.touches == Some((IMAGE, Some("image_id"))))
    {
        let table = table.name;
        let sql = format!(
            "SELECT c.id, image_id FROM {table} c LEFT JOIN images i ON i.id = image_id WHERE i.id IS NULL LIMIT {MOST}"
        );
        findings.extend(
            db.query(&sql, &[])
                .await?
                .into_iter()
                .map(|mut row| Finding {
                    subject: format!("{table}, id {}", row.word()),
                    wrong: format!("its image {:?} has no row", row.word()),
                }),
        );
    }
    Ok(findings)
}

/// How many rows each table has, and the version of the records as `changes`.
pub async fn stats(config: &Config) -> Result<Vec<(&'static str, u64)>> {
    let mut db = connect(config).await?;
    let head = again(&mut db, config, async |db| verify(db, config).await).await?;
    let mut counts = vec![("changes", head.mark.version)];
    db.begin_snapshot().await?;
    for table in GLANCE.iter().chain(OURS) {
        let row = db
            .row(&format!("SELECT COUNT(*) FROM {}", table.name), &[])
            .await?;
        counts.push((table.name, row.map_or(0, |mut row| row.number())));
    }
    db.close().await;
    Ok(counts)
}
