//! Checks that the registry's tables are consistent with each other. An audit reads one view in small batches, and its
//! memory use does not grow with the tables.
//!
//! Every command leaves the tables consistent, so an inconsistency in any view is real, regardless of concurrent
//! writes. For the same reason, an interrupted audit can resume from its [`Bookmark`] on a newer view.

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

use glimpse_base::ImageId;
use glimpse_model::{image::Location, query::Direction};
use glimpse_replication::Fault;
use serde::{Deserialize, Serialize};

pub use self::bookmark::Bookmark;
use self::{indexes::Indexes, owners::Owners};
use crate::{
    Result, View,
    changes::Key,
    recount,
    state::State,
    tables::{self, TableSpec},
    upkeep::UpkeepCommand,
};

/// The parameters of an audit.
#[derive(Debug, Clone)]
pub struct Terms {
    /// Raft id of the node that runs the audit.
    pub node: u64,
    /// Names of the configured stores.
    pub stores: BTreeSet<String>,
    /// Maximum number of inconsistencies reported for each kind of remedy.
    pub max_flaws: usize,
    /// Maximum number of owners whose usage totals are kept in memory. If there are more, the audit reads all records
    /// again for each further batch of owners.
    pub max_owners: usize,
    /// Maximum number of images an owner may have for its usage to be recounted. See [`UpkeepCommand::RecountUsage`].
    pub max_recount: u64,
}

/// An inconsistency found by an audit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flaw {
    /// The affected item, such as an image or a table.
    pub subject: String,
    /// A human-readable description of the problem.
    pub wrong: String,
    /// How to repair the problem.
    pub remedy: Remedy,
}

impl Flaw {
    /// Returns true if `self` and `other` are the same problem. Their descriptions are ignored, because the numbers in
    /// them may change between audits.
    pub fn is_same_problem(&self, other: &Self) -> bool {
        self.subject == other.subject && self.remedy == other.remedy
    }
}

/// How to repair an inconsistency.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Remedy {
    /// Propose this maintenance command.
    Command(UpkeepCommand),
    /// Remove the internal key-value record with this key.
    DropNote(String),
    /// Update the metadata of this image's locations so that each names its own store.
    NameStores(ImageId),
    /// Replace this node's tables. The state machine reads the damaged data when it applies commands, so this node may
    /// have diverged from its peers.
    OtherTables,
    /// An operator must follow these instructions.
    ByHand(Cow<'static, str>),
}

impl Remedy {
    /// Returns true for repairs that a healthy cluster also needs, for example after an idle worker lets its lease
    /// expire or a node is removed.
    pub const fn is_routine(&self) -> bool {
        matches!(
            self,
            Self::DropNote(_) | Self::Command(UpkeepCommand::DropDuty(_))
        )
    }
}

const fn manual_remedy(instructions: &'static str) -> Remedy {
    Remedy::ByHand(Cow::Borrowed(instructions))
}

/// Checks one table row, given its key and its value.
type RowCheck = fn(&mut Audit, &[u8], &[u8]) -> Result<(), Fault>;

enum Stage {
    Rows(TableSpec, RowCheck),
    /// Checks a lookup index for extra entries. The fields are the index, the table it indexes, the expected number of
    /// entries per row of that table, and the check for one entry.
    Entries(TableSpec, TableSpec, u64, RowCheck),
    CountBitmaps,
    FindStaleEntries,
    Totals,
    NextOwners,
}

/// The stages of an audit. Inconsistencies are reported in this order, which is also the order to repair them in,
/// because recounting usage relies on the indexes. Stages with the same name form one part: they accumulate shared
/// totals and must run on the same view.
#[rustfmt::skip]
const STAGES: [(&str, Stage); 19] = [
    ("records", Stage::Rows(tables::RECORDS, Audit::check_image)),
    ("members", Stage::Rows(tables::MEMBERS, Audit::check_member)),
    ("uploads", Stage::Rows(tables::UPLOADS, Audit::check_upload)),
    ("tasks", Stage::Rows(tables::TASKS, Audit::check_task)),
    ("deletes", Stage::Rows(tables::PENDING_DELETES, Audit::check_pending_delete)),
    ("notes", Stage::Rows(tables::META, Audit::check_lease_or_note)),
    ("ids", Stage::Entries(tables::IDS, tables::RECORDS, 1, Audit::check_image_id_index_entry)),
    ("task index", Stage::Entries(tables::TASK_INDEX, tables::TASKS, 3, Audit::check_task_index_entry)),
    ("delete index", Stage::Entries(tables::DELETES_BY_IMAGE, tables::PENDING_DELETES, 1, Audit::check_pending_delete_index_entry)),
    ("indexes", Stage::Rows(tables::RECORDS, Audit::collect_expected_image_index_entries)),
    ("indexes", Stage::Rows(tables::MEMBERS, Audit::collect_expected_member_index_entries)),
    ("indexes", Stage::CountBitmaps),
    ("indexes", Stage::FindStaleEntries),
    ("counters", Stage::Totals),
    ("usage", Stage::Rows(tables::RECORDS, Audit::add_image_usage)),
    ("usage", Stage::Rows(tables::UPLOADS, Audit::add_upload_usage)),
    ("usage", Stage::Rows(tables::TASKS, Audit::add_task_usage)),
    ("usage", Stage::Rows(tables::USAGE, Audit::load_stored_usage)),
    ("usage", Stage::NextOwners),
];

/// Returns the position in `STAGES` of the first stage with this name.
fn find_audit_stage_by_name(part: &str) -> Option<usize> {
    STAGES.iter().position(|(name, _)| *name == part)
}

/// An audit in progress. It holds a view, so redb cannot reuse the pages of that view until the audit is dropped.
pub struct Audit {
    state: State,
    terms: Terms,
    stage: usize,
    /// The last table key that the current stage has checked.
    after: Option<Key>,
    indexes: Indexes,
    owners: Owners,
    findings: Vec<Flaw>,
    reported: HashMap<Discriminant<Remedy>, usize>,
    is_resolved: Option<LocationTest>,
}

type LocationTest = Box<dyn Fn(ImageId, &Location) -> bool + Send + Sync>;

impl Audit {
    /// Starts an audit of `view`. Blocks.
    pub fn new(view: &View, terms: Terms) -> Self {
        Self {
            state: view.state().with_numbers_as_bitmaps(),
            terms,
            stage: 0,
            after: None,
            indexes: Indexes::new(view.next_row_number()),
            owners: Owners::default(),
            findings: Vec::new(),
            reported: HashMap::new(),
            is_resolved: None,
        }
    }

    /// Makes the audit accept a location with an unknown store name if `is_resolved` finds a store for it.
    pub fn accept_locations(
        &mut self,
        is_resolved: impl Fn(ImageId, &Location) -> bool + Send + Sync + 'static,
    ) {
        self.is_resolved = Some(Box::new(is_resolved));
    }

    /// Checks roughly `rows` more rows. Returns the inconsistencies once the audit is complete. Blocks.
    pub fn advance(&mut self, rows: usize) -> Result<Option<Vec<Flaw>>> {
        let mut left = rows.max(1);
        while left > 0 {
            let after = self.after.take();
            let mut next = self.stage + 1;
            let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let Some((part, stage)) = STAGES.get(self.stage) else {
                return Ok(Some(self.take_findings()));
            };

            self.after = match *stage {
                Stage::Entries(index, table, each, _)
                    if after.is_none() && self.has_no_extra_entries(index, table, each)? =>
                {
                    None
                }
                Stage::Rows(table, check) | Stage::Entries(table, _, _, check) => {
                    self.check_rows(table, check, from, &mut left)?
                }
                Stage::CountBitmaps => {
                    self.check_bitmaps(Self::count_index_entries_per_row, from, &mut left)?
                }
                Stage::FindStaleEntries if self.indexes.has_no_extra_entries() => None,
                Stage::FindStaleEntries => {
                    self.check_bitmaps(Self::report_stale_index_entries, from, &mut left)?
                }
                Stage::Totals => {
                    self.check_global_counters().unwrap_or_else(|fault| {
                        self.report_unrepairable_damage("the counters", fault.to_string())
                    });
                    None
                }
                Stage::NextOwners => {
                    if self.report_usage_mismatches() {
                        next = find_audit_stage_by_name(part).unwrap_or(next);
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

    /// Runs `check` on up to `left` rows of `table`, counting `left` down. Returns the last key checked, or `None` at
    /// the end of the table.
    fn check_rows(
        &mut self,
        table: TableSpec,
        check: RowCheck,
        from: Bound<&[u8]>,
        left: &mut usize,
    ) -> Result<Option<Key>, Fault> {
        let state = self.state.clone();
        let mut stopped = None;
        for entry in state.rows(table, (from, Bound::Unbounded), Direction::Ascending)? {
            let (key, value) = entry?;
            if let Err(fault) = check(self, &key, &value) {
                self.report_unrepairable_damage(
                    &format!("table {}", table.name),
                    fault.to_string(),
                );
            }
            *left -= 1;
            if *left == 0 {
                stopped = Some(Key::from(&*key));
                break;
            }
        }
        self.verify_expected_index_entries();
        Ok(stopped)
    }

    fn check_global_counters(&mut self) -> Result<(), Fault> {
        let stored = self.state.meta.counters;
        let expected = recount::recompute_counters(&self.state)?;
        if stored != expected {
            self.add_finding(
                "the counters",
                format!("found {stored:?}, expected {expected:?}"),
                Remedy::Command(UpkeepCommand::RecountTotals),
            );
        }
        Ok(())
    }

    fn report_unrepairable_damage(&mut self, subject: &str, wrong: impl Into<String>) {
        self.add_finding(subject, wrong, Remedy::OtherTables);
    }

    fn add_finding(&mut self, subject: &str, wrong: impl Into<String>, remedy: Remedy) {
        let count = self.reported.entry(discriminant(&remedy)).or_default();
        let flaw = Flaw {
            subject: subject.to_owned(),
            wrong: wrong.into(),
            remedy,
        };
        let is_same = |known: &Flaw| known.is_same_problem(&flaw);
        if *count < self.terms.max_flaws && !self.findings.iter().any(is_same) {
            *count += 1;
            self.findings.push(flaw);
        }
    }
}
