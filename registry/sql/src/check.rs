//! Looks at a whole database in one snapshot, and changes nothing.

use std::{collections::BTreeSet, path::Path, sync::Arc};

use glimpse_registry::{
    mirror::{FLAW, Mirror},
    record::{Key, Record},
};
use glimpse_replication::{Clock, Fault};

use crate::{
    Config,
    connection::Connection,
    error::Result,
    glance::{Loaded, Subjects},
    ledger::{self, Touch},
    migrate::{connect, verify},
    schema::{GLANCE, IMAGE, METADEFS, OURS, TASK},
    session::Session,
    walk::Walk,
};

/// Bytes of memory for the mirror of a check.
const MEMORY: usize = 64 << 20;
/// Findings of one sort that are told at most.
const MOST: usize = 1000;

/// Something that is wrong.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// The row or the record.
    pub subject: String,
    /// What.
    pub wrong: String,
}

/// Finds rows that break the rules, and records that are not what their rows say though the inbox does not tell of it.
/// `scratch`: a file that it may make; `progress` is told how many images and tasks it has seen. Blocks on that file.
pub async fn check(
    config: &Config,
    scratch: &Path,
    clock: Arc<dyn Clock>,
    mut progress: impl FnMut(u64),
) -> Result<Vec<Finding>> {
    let mut db = connect(config).await?;
    let cluster_id = verify(&mut db, config).await?.cluster_id;
    let mirror = Mirror::open(scratch, MEMORY).map_err(|cause| Fault {
        what: "making a mirror",
        cause: cause.to_string(),
    })?;
    db.close().await;
    let mut session = Session::new(config, &cluster_id, mirror, clock)?;
    session.db.begin_snapshot().await?;
    let head = ledger::head(&mut session.db, false).await?;
    session.follow(&head).await?;
    let waiting = ledger::inbox(&mut session.db, usize::MAX >> 1)
        .await?
        .into_iter();
    let waiting: BTreeSet<_> = waiting
        .map(|it| (it.kind, it.subject.to_ascii_lowercase()))
        .collect();
    let (mut walk, mut seen) = (Walk::new(config.page), 0);
    let mut findings = orphans(&mut session.db).await?;
    let mut page = Some((METADEFS, vec![String::new()]));
    while let Some((kind, subjects)) = page {
        seen += subjects.len() as u64;
        let found = compare(&mut session, kind, subjects, &waiting).await?;
        findings.extend(found.into_iter().take(MOST.saturating_sub(findings.len())));
        progress(seen);
        page = walk.next(&mut session.db).await?;
    }
    for (subject, wrong) in session.mirror.reader().view().notes_under(FLAW, MOST)? {
        findings.push(Finding { subject, wrong });
    }
    session.db.close().await;
    findings.sort();
    Ok(findings)
}

/// Adopts rows into the mirror of the check, which notes their flaws.
async fn compare(
    session: &mut Session,
    kind: &str,
    subjects: Vec<String>,
    waiting: &BTreeSet<(String, String)>,
) -> Result<Vec<Finding>> {
    let touch = |subject| Touch {
        id: 0,
        kind: kind.to_owned(),
        subject,
    };
    let touches: Vec<Touch> = subjects.into_iter().map(touch).collect();
    let (subjects, cipher) = (Subjects::of_inbox(&touches), session.config.cipher.as_ref());
    let rows = Loaded::load(&mut session.db, cipher, subjects, false).await?;
    let mut draft = session.mirror.draft()?;
    let mut findings = Vec::new();
    for key in rows.adopt(&mut draft, session.now())? {
        let (kind, subject) = match &key {
            Key::Image(id) => (IMAGE, id.to_string()),
            Key::Task(id) => (TASK, id.to_string()),
            Key::Namespace(_) | Key::ResourceType(_) => (METADEFS, String::new()),
            Key::Delete(_) | Key::Cluster | Key::Note(_) => continue,
        };
        if !waiting.contains(&(kind.to_owned(), subject)) {
            let record = draft.record(&key)?;
            let namespace = record.as_ref().and_then(Record::namespace);
            findings.push(Finding {
                subject: namespace.map_or(key.to_string(), |(it, _)| format!("namespace/{}", it.attributes.name)),
                wrong: "its rows were changed past the triggers: run `glimpse registry migrate --again`".to_owned(),
            });
        }
    }
    session.mirror.publish(draft)?;
    Ok(findings)
}

/// Rows of images that are not there, which foreign keys prevent only where they are checked.
async fn orphans(db: &mut Connection) -> Result<Vec<Finding>> {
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
    let mut counts = vec![("changes", verify(&mut db, config).await?.mark.version)];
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
