//! The registry against itself: one look at one view, in slices, in memory that does not grow with the tables.
//!
//! Every command leaves the tables in agreement, so whatever is written meanwhile, a flaw in a view is a flaw.

mod indexes;
mod owners;
mod records;

use std::{
    collections::{BTreeSet, HashMap},
    mem::{Discriminant, discriminant},
    ops::Bound,
};

use glimpse_replication::Fault;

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
#[derive(Debug, Clone, PartialEq, Eq)]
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
#[derive(Debug, Clone, PartialEq, Eq)]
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
    ByHand(&'static str),
}

/// Looks at the key and the value of a row.
type Check = fn(&mut Audit, &[u8], &[u8]) -> Result<(), Fault>;

enum Stage {
    Rows(Definition, Check),
    CountSets,
    FindStaleEntries,
    Totals,
    NextOwners,
}

/// Flaws are told in this order, which is that of their repairs: owners are counted by the indexes.
const PLAN: [Stage; 14] = [
    Stage::Rows(tables::RECORDS, Audit::image),
    Stage::Rows(tables::MEMBERS, Audit::member),
    Stage::Rows(tables::UPLOADS, Audit::upload),
    Stage::Rows(tables::TASKS, Audit::task),
    Stage::Rows(tables::PENDING_DELETES, Audit::pending_delete),
    Stage::Rows(tables::META, Audit::lease_or_note),
    Stage::CountSets,
    Stage::FindStaleEntries,
    Stage::Totals,
    Stage::Rows(tables::RECORDS, Audit::charge_image),
    Stage::Rows(tables::UPLOADS, Audit::charge_upload),
    Stage::Rows(tables::TASKS, Audit::charge_task),
    Stage::Rows(tables::USAGE, Audit::counted_usage),
    Stage::NextOwners,
];

/// The stages before [`Stage::NextOwners`] that sum up what owners have.
const CHARGING: usize = 4;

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
            self.after = match PLAN.get(self.stage) {
                None => return Ok(Some(std::mem::take(&mut self.flaws))),
                Some(Stage::Rows(table, check)) => self.rows(*table, *check, from, &mut left)?,
                Some(Stage::CountSets) => self.sets(Self::count_set, from, &mut left)?,
                Some(Stage::FindStaleEntries) if self.indexes.add_up() => None,
                Some(Stage::FindStaleEntries) => self.sets(Self::find_stale, from, &mut left)?,
                Some(Stage::Totals) => {
                    self.totals()
                        .unwrap_or_else(|fault| self.damaged("the counters", fault.to_string()));
                    None
                }
                Some(Stage::NextOwners) => {
                    if self.compare_owners() {
                        next = self.stage - CHARGING;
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

    /// All that belongs in these indexes was looked up: if they have no more than that, they have nothing else.
    fn totals(&mut self) -> Result<(), Fault> {
        for (index, table, each) in [
            (tables::IDS, tables::RECORDS, 1),
            (tables::TASK_INDEX, tables::TASKS, 3),
            (tables::DELETES_BY_IMAGE, tables::PENDING_DELETES, 1),
        ] {
            let (has, wanted) = (self.state.count(index)?, self.state.count(table)? * each);
            if has != wanted {
                let wrong = format!("{has} entries instead of {wanted}");
                self.damaged(&format!("table {}", index.name()), wrong);
            }
        }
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
