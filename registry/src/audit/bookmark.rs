//! Saves an audit's progress, so that it can resume after a pause or in another process, on a newer view of the tables.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Audit, Flaw, STAGES, find_audit_stage_by_name};
use crate::changes::Key;

/// The position of an unfinished audit and the inconsistencies it has found so far.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bookmark {
    /// The name of the audit stage in progress. It is saved by name because another release may have different stages.
    part: String,
    /// The last table key checked. It is `None` in stages that add up totals, because those must restart on a new view.
    after: Option<Vec<u8>>,
    /// The first owner whose usage has not been compared yet.
    owner: Option<String>,
    flaws: Vec<Flaw>,
}

impl fmt::Display for Bookmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.part)?;
        if let Some(key) = &self.after {
            f.write_str(" after ")?;
            key.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
        }
        self.owner
            .iter()
            .try_for_each(|owner| write!(f, " from {owner}"))
    }
}

impl Audit {
    /// Returns the audit's current position and findings.
    pub fn bookmark(&self) -> Bookmark {
        let part = STAGES.get(self.stage).map_or("", |(part, _)| part);
        let accumulates = STAGES.iter().filter(|(name, _)| *name == part).count() > 1;
        let after = if accumulates {
            None
        } else {
            self.after.as_ref()
        };
        Bookmark {
            part: part.to_owned(),
            after: after.map(|key| key.to_vec()),
            owner: self.owners.from.clone(),
            flaws: self.findings.clone(),
        }
    }

    /// Makes a new audit resume from `bookmark`. If this release has no audit stage with the saved name, the audit
    /// starts from the beginning.
    pub fn resume_from(&mut self, bookmark: Bookmark) {
        let Some(stage) = find_audit_stage_by_name(&bookmark.part) else {
            return;
        };
        (self.stage, self.after) = (stage, bookmark.after.map(Key::from_vec));
        self.owners.from = bookmark.owner;
        for flaw in bookmark.flaws {
            self.add_finding(&flaw.subject, flaw.wrong, flaw.remedy);
        }
    }
}
