//! Carries deleted rows (`glance::remains`) out of a database and back. A registry that has left its database keeps them as a note
//! for each image or task. Those notes are never among the records in a database, which has the rows themselves.

use std::collections::BTreeSet;

use glimpse_registry::{
    View,
    mirror::Mirror,
    moving::{REMAINS, remains_of},
    record::Key,
};
use glimpse_replication::Fault;

use crate::{
    Config, Finding,
    cipher::Cipher,
    connection::Connection,
    error::Result,
    glance::remains::{self, BEFORE_ALL, Lack, Remains, TABLES},
    ledger::{self, Place},
};

/// What their number is told as.
pub(crate) const COUNTED_AS: &str = "deleted_rows";

/// A page ends once its notes have so many bytes. No key: it only makes `registry.page` smaller where rows are huge.
const PAGE_BYTES: usize = 4 << 20;

/// How many a registry has of what, with the deleted rows that it keeps. Reads all of those.
pub fn counts(view: &View) -> Result<Vec<(&'static str, u64)>> {
    Ok([view.counts()?, vec![(COUNTED_AS, count(view)?)]].concat())
}

fn count(view: &View) -> Result<u64> {
    let notes = view.notes(REMAINS, "")?;
    notes.map(|it| Ok(rows_in(&decode(&it?.1)?))).sum()
}

fn rows_in(remains: &Remains) -> u64 {
    remains.values().map(|rows| rows.len() as u64).sum()
}

fn decode(note: &str) -> Result<Remains, Fault> {
    // Not in the parser's words, which quote values.
    serde_json::from_str(note).map_err(|_| Fault {
        what: "reading deleted rows",
        cause: "their note is of another form".to_owned(),
    })
}

/// What a registry keeps of the owners behind one, of `most` at most; nothing at the end.
pub(crate) fn page(view: &View, after: Option<&Key>, most: usize) -> Result<Vec<(Key, Remains)>> {
    let from = after.map(|key| format!("{key}\0")).unwrap_or_default();
    let (mut page, mut bytes) = (Vec::new(), 0);
    for note in view.notes(REMAINS, &from)?.take(most) {
        let (owner, note) = note?;
        page.push((owner.parse()?, decode(&note)?));
        bytes += note.len();
        if bytes > PAGE_BYTES {
            break;
        }
    }
    Ok(page)
}

/// How far a look at all deleted rows is.
#[derive(Clone)]
pub(crate) enum Sweep {
    /// At the notes that there are, behind that of this owner.
    Notes(Option<Key>),
    /// At rows whose owners have none: in one of [`TABLES`], behind this id.
    Rows(usize, String),
}

impl Sweep {
    pub(crate) const START: Option<Self> = Some(Self::Notes(None));

    fn of_table(number: usize) -> Self {
        Self::Rows(number, BEFORE_ALL.to_owned())
    }
}

/// Keeps the notes of a mirror as the rows are. Each call can be repeated after an error.
pub(crate) struct Keeper {
    config: Config,
    /// It has seen to the records that changed up to there.
    pub(crate) place: Place,
    /// In all notes.
    pub(crate) rows: u64,
    /// Owners that sweeps have looked at.
    seen: u64,
}

impl Keeper {
    /// One that follows from the version of that mirror on.
    pub(crate) fn of(mirror: &Mirror, config: &Config) -> Result<Self> {
        Ok(Self {
            config: config.clone(),
            place: (mirror.applied() + 1, String::new()),
            rows: count(&mirror.view())?,
            seen: 0,
        })
    }

    /// Sees to those whose records have changed, as far as the mirror is. That finds all that nodes delete. Glance can also
    /// purge rows, or make and delete one between two adoptions: only a sweep finds that.
    pub(crate) async fn follow(
        &mut self,
        db: &mut Connection,
        mirror: &mut Mirror,
        most: usize,
    ) -> Result<()> {
        while self.place.0 <= mirror.applied() {
            let mut place = self.place.clone();
            let keys = ledger::changed_keys(db, &mut place, most).await?;
            self.keep(db, mirror, &keys).await?;
            self.place = place;
            if keys.len() < most {
                break;
            }
        }
        Ok(())
    }

    /// Does one page of a sweep, which needs none of our tables. Says where that goes on; `None`: it has ended.
    pub(crate) async fn sweep(
        &mut self,
        db: &mut Connection,
        mirror: &mut Mirror,
        at: &Sweep,
        most: usize,
    ) -> Result<Option<Sweep>> {
        let (view, mut owners) = (mirror.view(), Vec::new());
        let next = match at.clone() {
            Sweep::Notes(after) => {
                owners.extend(
                    page(&view, after.as_ref(), most)?
                        .into_iter()
                        .map(|it| it.0),
                );
                match owners.last() {
                    Some(last) => Sweep::Notes(Some(Key::clone(last))),
                    None => Sweep::of_table(0),
                }
            }
            Sweep::Rows(number, mut after) => {
                let Some(table) = TABLES.get(number) else {
                    return Ok(None);
                };
                let Some(found) = table.owners(db, &mut after, most).await? else {
                    return Ok(Some(Sweep::of_table(number + 1)));
                };
                for owner in BTreeSet::from_iter(found) {
                    let is_new = view.note(&remains_of(&owner))?.is_none();
                    owners.extend(is_new.then_some(owner));
                }
                Sweep::Rows(number, after)
            }
        };
        self.keep(db, mirror, &owners).await?;
        self.seen += owners.len() as u64;
        (self.config.progress)("images and tasks with deleted rows looked at", self.seen);
        Ok(Some(next))
    }

    /// Makes the notes of some images and tasks what their rows are now.
    async fn keep(
        &mut self,
        db: &mut Connection,
        mirror: &mut Mirror,
        owners: &[Key],
    ) -> Result<()> {
        let found = remains::load(db, self.config.cipher.as_ref(), owners).await?;
        let (view, mut notes) = (mirror.view(), Vec::new());
        for owner in owners {
            let (key, after) = (remains_of(owner), found.get(owner));
            let before = view.note(&key)?.as_deref().map(decode).transpose()?;
            if before.as_ref() != after {
                self.rows += after.map_or(0, rows_in);
                self.rows -= before.as_ref().map_or(0, rows_in);
                notes.push((key, after.map(|it| serde_json::json!(it).to_string())));
            }
        }
        Ok(mirror.put_own_notes(notes)?)
    }
}

/// Gives a database the rows that it lacks of some remains, and says which it still lacks then. One that it does not take stops
/// nothing: nobody could change it.
pub(crate) async fn restore<'r>(
    db: &mut Connection,
    cipher: Option<&Cipher>,
    kept: &'r [(Key, Remains)],
) -> Result<Vec<Lack<'r>>> {
    let lacks = remains::lacking(db, cipher, kept).await?;
    if lacks.is_empty() {
        return Ok(lacks);
    }
    if !takes(db, cipher, &lacks).await? {
        // A task's `task_info` cannot do without it.
        let mut refused_tasks = BTreeSet::<&Key>::new();
        for lack in remains::lacking(db, cipher, kept).await? {
            let owner = lack.owner;
            if !refused_tasks.contains(owner) && !takes(db, cipher, &[lack]).await? {
                refused_tasks.extend(matches!(owner, Key::Task(_)).then_some(owner));
            }
        }
    }
    remains::lacking(db, cipher, kept).await
}

async fn takes(db: &mut Connection, cipher: Option<&Cipher>, rows: &[Lack<'_>]) -> Result<bool> {
    match remains::store(db, cipher, rows).await {
        Err(error) if error.is_of_values() => Ok(false),
        stored => stored.map(|()| true),
    }
}

impl Lack<'_> {
    /// For people. `database`: the name of the one that lacks it.
    pub(crate) fn finding(&self, database: &str) -> Finding {
        let wrong = format!(
            "a deleted row of {} is missing or differs in {database}",
            self.table.name
        );
        Finding::new(self.owner.to_string(), wrong)
    }
}
