//! The registry against itself: one look at one view, in slices, in memory that does not grow with the tables.
//!
//! Every command leaves the tables in agreement, so whatever is written meanwhile, a flaw in a view is a flaw. So a
//! look that has lost its view goes on at another one, from its [`Bookmark`].

mod bookmark;
mod entries;
mod indexes;
mod owners;
mod records;

use std::{
    borrow::Cow,
    collections::{BTreeSet, HashMap},
    mem::{Discriminant, discriminant},
    ops::Bound,
};

use glimpse_replication::Fault;
use serde::{Deserialize, Serialize};

pub use self::bookmark::Bookmark;
use self::{indexes::Indexes, owners::Owners};
use crate::{
    Result, View,
    changes::Key,
    image::ImageId,
    query::Direction,
    recount,
    state::State,
    tables::{self, Definition},
    upkeep::UpkeepCommand,
};

/// What a look needs to know.
#[derive(Debug, Clone)]
pub struct Terms {
    /// Raft id of the node that looks.
    pub node: u64,
    /// Names of the configured stores.
    pub stores: BTreeSet<String>,
    /// Flaws that are told at most, for each kind of remedy.
    pub max_flaws: usize,
    /// Owners whose sums are held at once. Where there are more, the records are read again for the next ones.
    pub max_owners: usize,
    /// See [`UpkeepCommand::RecountUsage`].
    pub max_recount: u64,
}

/// Something that is not as it should be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flaw {
    /// Of what.
    pub subject: String,
    /// In words.
    pub wrong: String,
    /// What helps.
    pub remedy: Remedy,
}

impl Flaw {
    /// Whether another look has found the same; its figures may have moved on.
    pub fn is(&self, other: &Self) -> bool {
        self.subject == other.subject && self.remedy == other.remedy
    }
}

/// What helps against a flaw.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Remedy {
    /// This command.
    Command(UpkeepCommand),
    /// To remove the note under this key.
    DropNote(String),
    /// To have the metadata of this image's locations name their stores.
    NameStores(ImageId),
    /// Other tables. The machine decides by what is damaged, so this node may have gone another way than the others.
    OtherTables,
    /// What an operator can do.
    ByHand(Cow<'static, str>),
}

impl Remedy {
    /// Whether it is needed in a sound cluster: a worker lets its lease run out while it rests, a node is removed.
    pub const fn is_routine(&self) -> bool {
        matches!(
            self,
            Self::DropNote(_) | Self::Command(UpkeepCommand::DropDuty(_))
        )
    }
}

const fn by_hand(words: &'static str) -> Remedy {
    Remedy::ByHand(Cow::Borrowed(words))
}

/// Looks at the key and the value of a row.
type Check = fn(&mut Audit, &[u8], &[u8]) -> Result<(), Fault>;

enum Stage {
    Rows(Definition, Check),
    /// An index, with the table that it is of and the entries that each row of that has.
    Entries(Definition, Definition, u64, Check),
    CountSets,
    FindStaleEntries,
    Totals,
    NextOwners,
}

/// Flaws are told in this order, which is that of their repairs: owners are counted by the indexes. Stages of one name are
/// a part: they sum up together, and so need one view.
#[rustfmt::skip]
const PLAN: [(&str, Stage); 19] = [
    ("records", Stage::Rows(tables::RECORDS, Audit::image)),
    ("members", Stage::Rows(tables::MEMBERS, Audit::member)),
    ("uploads", Stage::Rows(tables::UPLOADS, Audit::upload)),
    ("tasks", Stage::Rows(tables::TASKS, Audit::task)),
    ("deletes", Stage::Rows(tables::PENDING_DELETES, Audit::pending_delete)),
    ("notes", Stage::Rows(tables::META, Audit::lease_or_note)),
    ("ids", Stage::Entries(tables::IDS, tables::RECORDS, 1, Audit::id_entry)),
    ("task index", Stage::Entries(tables::TASK_INDEX, tables::TASKS, 3, Audit::task_entry)),
    ("delete index", Stage::Entries(tables::DELETES_BY_IMAGE, tables::PENDING_DELETES, 1, Audit::delete_entry)),
    ("indexes", Stage::Rows(tables::RECORDS, Audit::expect_image)),
    ("indexes", Stage::Rows(tables::MEMBERS, Audit::expect_member)),
    ("indexes", Stage::CountSets),
    ("indexes", Stage::FindStaleEntries),
    ("counters", Stage::Totals),
    ("usage", Stage::Rows(tables::RECORDS, Audit::charge_image)),
    ("usage", Stage::Rows(tables::UPLOADS, Audit::charge_upload)),
    ("usage", Stage::Rows(tables::TASKS, Audit::charge_task)),
    ("usage", Stage::Rows(tables::USAGE, Audit::counted_usage)),
    ("usage", Stage::NextOwners),
];

/// The first stage of a part.
fn first_of(part: &str) -> Option<usize> {
    PLAN.iter().position(|(name, _)| *name == part)
}

/// A look that is under way. It holds its view, and with it the pages of the tables as they were.
pub struct Audit {
    state: State,
    terms: Terms,
    stage: usize,
    /// The last key that is done of this stage.
    after: Option<Key>,
    indexes: Indexes,
    owners: Owners,
    flaws: Vec<Flaw>,
    told: HashMap<Discriminant<Remedy>, usize>,
}

impl Audit {
    /// Begins one. Blocks.
    pub fn new(view: &View, terms: Terms) -> Self {
        Self {
            state: view.state().with_bits(),
            terms,
            stage: 0,
            after: None,
            indexes: Indexes::new(view.next_row()),
            owners: Owners::default(),
            flaws: Vec::new(),
            told: HashMap::new(),
        }
    }

    /// Looks at about so many rows more. Gives the flaws once it has seen all. Blocks.
    pub fn advance(&mut self, rows: usize) -> Result<Option<Vec<Flaw>>> {
        let mut left = rows.max(1);
        while left > 0 {
            let (after, mut next) = (self.after.take(), self.stage + 1);
            let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let Some((part, stage)) = PLAN.get(self.stage) else {
                return Ok(Some(self.conclusion()));
            };
            self.after = match *stage {
                Stage::Entries(index, table, each, _)
                    if after.is_none() && self.has_no_surplus(index, table, each)? =>
                {
                    None
                }
                Stage::Rows(table, check) | Stage::Entries(table, _, _, check) => {
                    self.rows(table, check, from, &mut left)?
                }
                Stage::CountSets => self.sets(Self::count_set, from, &mut left)?,
                Stage::FindStaleEntries if self.indexes.add_up() => None,
                Stage::FindStaleEntries => self.sets(Self::find_stale, from, &mut left)?,
                Stage::Totals => {
                    self.totals()
                        .unwrap_or_else(|fault| self.damaged("the counters", fault.to_string()));
                    None
                }
                Stage::NextOwners => {
                    if self.compare_owners() {
                        next = first_of(part).unwrap_or(next);
                    }
                    None
                }
            };
            if self.after.is_none() {
                self.stage = next;
            }
        }
        Ok(None)
    }

    /// Checks rows while any are `left`. Says where it has stopped, unless that is the end.
    fn rows(
        &mut self,
        table: Definition,
        check: Check,
        from: Bound<&[u8]>,
        left: &mut usize,
    ) -> Result<Option<Key>, Fault> {
        let (state, mut stopped) = (self.state.clone(), None);
        for entry in state.rows(table, (from, Bound::Unbounded), Direction::Ascending)? {
            let (key, value) = entry?;
            if let Err(fault) = check(self, &key, &value) {
                self.damaged(&format!("table {}", table.name()), fault.to_string());
            }
            *left -= 1;
            if *left == 0 {
                stopped = Some(Key::from_slice(&key));
                break;
            }
        }
        self.look_up_expected();
        Ok(stopped)
    }

    fn totals(&mut self) -> Result<(), Fault> {
        let (has, wanted) = (self.state.meta().counters, recount::totals(&self.state)?);
        if has != wanted {
            let remedy = Remedy::Command(UpkeepCommand::RecountTotals);
            self.tell("the counters", format!("{has:?}, not {wanted:?}"), remedy);
        }
        Ok(())
    }

    fn damaged(&mut self, subject: &str, wrong: impl Into<String>) {
        self.tell(subject, wrong, Remedy::OtherTables);
    }

    fn tell(&mut self, subject: &str, wrong: impl Into<String>, remedy: Remedy) {
        let told = self.told.entry(discriminant(&remedy)).or_default();
        let flaw = Flaw {
            subject: subject.to_owned(),
            wrong: wrong.into(),
            remedy,
        };
        if *told < self.terms.max_flaws && !self.flaws.iter().any(|known| known.is(&flaw)) {
            *told += 1;
            self.flaws.push(flaw);
        }
    }
}
