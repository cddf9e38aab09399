//! The way into a database: it is closed while its records and rows are made those of another registry. Only what differs is
//! written, so an export that was broken off goes on, and one into the database of before is short.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use glimpse_registry::{
    View,
    mirror::{FLAW, Mark},
    moving::{CLOSED, REMAINS, Records},
    record::{Key, Record},
};
use glimpse_replication::Clock;

use crate::{
    Config, Finding,
    compare::{MOST, Survey, cache_notes},
    connection::Sees,
    error::{Error, Result},
    fence,
    glance::{Changed, cache},
    home::{anew, begin},
    import::IMPORTED_BY,
    ledger,
    migrate::{again, connect, key_print, migrate, names, verify_glance},
    put::{Put, note},
    remains,
    session::Session,
    share::Share,
    target::Place,
    value::cells,
    writes::insist,
};

/// What the note begins with that closes the database; its end tells one run from another.
pub(crate) const FILLING: &str = "an export into this database has not ended";

/// What a database is to a registry that is to move there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    /// It has no images and no tasks, and may not be there yet.
    Empty,
    /// The registry came from there, or an export of it was begun.
    Closed,
    /// It is in use, and of the same cluster.
    Open,
}

/// An export that is under way.
pub struct Export {
    session: Session,
    /// Its note.
    why: String,
    /// The last state of the source that anything was stored of.
    source: Mark,
    /// What the database does not take, and why.
    refused: BTreeMap<Key, String>,
    left_out: Vec<Finding>,
    written: u64,
}

impl Export {
    /// Looks at a database for the `source`, which is of that cluster, and changes nothing.
    ///
    /// # Errors
    /// [`Error::InTheWay`]: it holds another registry.
    pub async fn look(config: &Config, cluster_id: &str, source: &View) -> Result<Readiness> {
        if matches!(&config.target.0, Place::File(path) if !path.exists()) {
            return Ok(Readiness::Empty);
        }
        let (mut db, cipher) = (connect(config).await?, config.cipher.as_ref());
        // The cut-over drops a trigger after the source has been closed.
        again(&mut db, config, fence::probe).await?;
        let tables = names(&mut db, "table").await?;
        let head = ledger::head_if_any(&mut db, &tables).await?;
        let readiness = match head.filter(|head| head.mark.version > 0) {
            Some(head) if head.cluster_id == cluster_id => {
                let is_closed = ledger::note(&mut db, cipher, CLOSED).await?.is_some();
                let by = ledger::note(&mut db, cipher, IMPORTED_BY).await?;
                match (is_closed, by == source.note(IMPORTED_BY)?) {
                    (false, _) => Ok(Readiness::Open),
                    (true, true) => Ok(Readiness::Closed),
                    (true, false) => Err("another import has taken its registry since"),
                }
            }
            Some(_) => match ledger::note(&mut db, cipher, CLOSED).await {
                Ok(Some(why)) if why.starts_with(FILLING) => {
                    Err("it has a part of another registry, whose export or restore has not ended")
                }
                _ => Err("it is in use by the nodes of another cluster"),
            },
            None => {
                let mut is_empty = true;
                for table in ["images", "tasks"]
                    .into_iter()
                    .filter(|it| tables.contains(*it))
                {
                    is_empty &= db
                        .row(&format!("SELECT 1 FROM {table} LIMIT 1"), &[])
                        .await?
                        .is_none();
                }
                if tables.contains("alembic_version") && !tables.contains("glimpse_head") {
                    verify_glance(&mut db, &tables).await?;
                }
                is_empty
                    .then_some(Readiness::Empty)
                    .ok_or("it has images or tasks, and this registry has not come from there")
            }
        };
        db.close().await;
        readiness.map_err(in_the_way)
    }

    /// Makes a database ready for the `source`, and closes it. `scratch`: a file that it may make, and its memory. Blocks on
    /// that, as all methods do.
    pub async fn begin(
        config: &Config,
        cluster_id: &str,
        source: &View,
        (scratch, memory): (&Path, usize),
        clock: Arc<dyn Clock>,
    ) -> Result<Self> {
        let readiness = Self::look(config, cluster_id, source).await?;
        if readiness == Readiness::Open {
            return Err(in_the_way(
                "it is in use: what was written there would be lost",
            ));
        }
        migrate(config, false).await?;
        let is_empty = readiness == Readiness::Empty;
        let mut session = match is_empty {
            true => {
                take(config, cluster_id, source).await?;
                // What it has is adopted only once it is closed: broken off before, it would seem in use.
                Session::new(config, cluster_id, anew(scratch, memory)?, clock)?
            }
            false => begin(config, cluster_id, scratch, memory, clock).await?,
        };
        let (why, by) = (
            format!("{FILLING} (run {:08x})", rand::random::<u32>()),
            source.note(IMPORTED_BY)?,
        );
        let guard = |view: &View| {
            let is_as_seen = match is_empty {
                true => view.applied_index() == 0,
                false => view.note(CLOSED)?.is_some() && view.note(IMPORTED_BY)? == by,
            };
            is_as_seen.then_some(()).ok_or_else(taken)
        };
        let notes = [note(CLOSED, Some(&why)), note(IMPORTED_BY, by.as_deref())];
        session.put(&notes, source.mark(), &guard).await?;
        session.fence().await?;
        session.catch_up().await?;
        Ok(Self {
            session,
            why,
            source: source.mark(),
            refused: BTreeMap::new(),
            left_out: Vec::new(),
            written: 0,
        })
    }

    /// Lets Glance into a database that is [`Readiness::Open`]: an export may have been broken off at its very end.
    pub async fn conclude(config: &Config) -> Result<()> {
        let mut db = connect(config).await?;
        again(&mut db, config, fence::lower).await?;
        db.close().await;
        Ok(())
    }

    /// Records that it has written.
    pub const fn written(&self) -> u64 {
        self.written
    }

    /// Records that the database does not take, as they are now.
    pub fn refused(&self) -> Vec<Finding> {
        let refused = self.refused.iter().take(MOST);
        Vec::from_iter(refused.map(|(key, why)| Finding::new(key.to_string(), why)))
    }

    /// Deleted rows that the database has not taken. They stop nothing.
    pub fn left_out(&self) -> &[Finding] {
        &self.left_out
    }

    /// Makes all records those of the source, and stores the rows that it has kept for the way back.
    pub async fn copy(&mut self, source: &View) -> Result<()> {
        let (own, page) = (self.session.mirror.view(), self.session.config.page);
        let is_metadef = |key: &Key| matches!(key, Key::Namespace(_) | Key::ResourceType(_));
        let first = |view: &View| {
            Vec::from_iter(
                view.keys()
                    .take_while(|key| key.as_ref().is_ok_and(is_metadef)),
            )
        };
        // All at once: names pass from one to another.
        let metadefs = [first(&own), first(source)].into_iter().flatten();
        self.carry(source.records(metadefs.collect::<Result<_, _>>()?)?)
            .await?;
        let is_gone = |key: &Result<Key, _>| {
            key.as_ref()
                .map_or(true, |key| !matches!(source.record_of(key), Ok(Some(_))))
        };
        let (mut keys, mut seen) = (
            own.keys().filter(is_gone).chain(source.keys()).peekable(),
            0,
        );
        while keys.peek().is_some() {
            let some: BTreeSet<Key> = keys.by_ref().take(page).collect::<Result<_, _>>()?;
            seen += some.len() as u64;
            self.carry(source.records(some)?).await?;
            (self.session.config.progress)("records carried", seen);
        }
        self.copy_remains(source).await?;
        let notes = cache_notes(source)?;
        let store = async |it: &mut Session| {
            it.db.begin(Sees::EachCommit).await?;
            cache::store(&mut it.db, &notes).await?;
            it.db.commit().await
        };
        insist(&mut self.session, None, store).await
    }

    async fn copy_remains(&mut self, source: &View) -> Result<()> {
        let (session, guard, mut seen) = (&mut self.session, holding(&self.why), 0);
        let mut page = remains::page(source, None, session.page)?;
        while let Some((last, _)) = page.last() {
            let left = session.put_remains(&page, &guard).await?;
            (self.left_out).extend(left.iter().map(|it| it.finding("the database")));
            self.left_out.truncate(MOST);
            seen += page.len() as u64;
            (session.config.progress)("images and tasks given their deleted rows", seen);
            page = remains::page(source, Some(last), session.page)?;
        }
        Ok(())
    }

    /// In what the rows differ from the source, of which they are to be a [`Export::copy`].
    pub async fn compare(&mut self, source: &View) -> Result<Vec<Finding>> {
        let compare = async |it: &mut Session| {
            let (mut findings, now) = (Vec::new(), it.now());
            it.db.begin_snapshot().await?;
            let tell =
                |change: Changed| change.tell(["the registry", "the database"], &mut findings);
            Survey::new(&it.config, it.page, now)
                .of(&Share::ALL, &mut it.db, source, tell)
                .await?;
            it.db.commit().await.map(|()| findings)
        };
        insist(&mut self.session, None, compare).await
    }

    /// Makes some records those of the source.
    pub async fn carry(
        &mut self,
        Records {
            mut records, mark, ..
        }: Records,
    ) -> Result<()> {
        self.source = mark;
        let stays = |key: &str| key == CLOSED || key.starts_with(FLAW) || key.starts_with(REMAINS);
        records.retain(|(key, _)| !matches!(key, Key::Note(key) if stays(key)));
        let (own, mut first) = (self.session.mirror.view(), Vec::new());
        for (key, record) in &mut records {
            if let Some(Record::Cluster(cluster)) = record {
                // Their owners end with the source.
                cluster.duties.clear();
            }
            self.refused.remove(key);
            if own
                .record_of(key)?
                .is_some_and(|before| must_go(&before, record.as_ref()))
            {
                first.push((key.clone(), None));
            }
        }
        // Namespaces before the types that they name.
        first.reverse();
        self.put(&first).await?;
        self.put(&records).await
    }

    async fn put(&mut self, records: &[Put]) -> Result<()> {
        let mut tries = vec![records];
        while let Some(some) = tries.pop().filter(|some| !some.is_empty()) {
            match (
                self.session
                    .put(some, self.source, &holding(&self.why))
                    .await,
                some,
            ) {
                (Ok(written), _) => self.written += written as u64,
                (Err(error), _) if !error.is_of_values() => return Err(error),
                (Err(error), [(key, _)]) => {
                    drop(self.refused.insert(key.clone(), error.to_string()))
                }
                // The others are not to fail for it.
                (Err(_), _) => tries.extend(some.chunks(some.len().div_ceil(2)).rev()),
            }
        }
        Ok(())
    }

    /// Whether the database answers, and is closed by this export.
    pub async fn is_still_held(&mut self) -> bool {
        self.session.catch_up().await.is_ok()
            && holding(&self.why)(&self.session.mirror.view()).is_ok()
    }

    /// Opens the database, to nodes and to Glance. The source has to be closed, and all of it carried.
    pub async fn open(mut self) -> Result<()> {
        self.session.open(self.source, &holding(&self.why)).await?;
        self.session.db.close().await;
        Ok(())
    }
}

/// Makes an empty database that of a cluster, by whose id stores know their owner.
async fn take(config: &Config, cluster_id: &str, source: &View) -> Result<()> {
    let mut db = connect(config).await?;
    again(&mut db, config, fence::raise).await?;
    // Glance may have written until now.
    if let Err(error) = Export::look(config, cluster_id, source).await {
        again(&mut db, config, fence::lower).await?;
        return Err(error);
    }
    let sql = "UPDATE glimpse_head SET cluster_id = ?, key_print = ? WHERE id = 1 AND version = 0";
    (db.execute(sql, &cells![cluster_id, key_print(config, cluster_id)])).await?;
    db.close().await;
    Ok(())
}

fn holding(why: &str) -> impl Fn(&View) -> Result<()> {
    move |view| {
        (view.note(CLOSED)?.as_deref() == Some(why))
            .then_some(())
            .ok_or_else(taken)
    }
}

fn taken() -> Error {
    Error::InTheWay("another command has taken it meanwhile".to_owned())
}

fn in_the_way(why: &str) -> Error {
    Error::InTheWay(format!("{why}; take an empty database"))
}

/// Whether the rows of a record are removed before it is stored anew: where no single command would lead from one to the other.
fn must_go(before: &Record, after: Option<&Record>) -> bool {
    match (before, after) {
        (_, None) => true,
        (Record::Namespace(old, _), Some(Record::Namespace(new, _))) => {
            (&old.attributes.name, old.created_at) != (&new.attributes.name, new.created_at)
        }
        (Record::Image(old), Some(Record::Image(new))) => match (&old.image, &new.image) {
            // Its id was purged, and taken again.
            (None, Some(_)) => true,
            (Some(a), Some(b)) => {
                a.row != b.row || (a.is_deleted() && b.is_deleted() && old != new)
            }
            (_, None) => false,
        },
        _ => false,
    }
}
