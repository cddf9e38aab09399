//! How far a look is, so that it can go on at another view: in another process, or after a pause.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Audit, Flaw, PLAN, first_of};
use crate::changes::Key;

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bookmark {
    /// By its name: another program may have another plan.
    part: String,
    /// The last key that is done, in a part that judges each row by itself. One that sums up begins again.
    after: Option<Vec<u8>>,
    /// The first owner whose usage is not compared yet.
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
        self.owner.iter().try_for_each(|it| write!(f, " from {it}"))
    }
}

impl Audit {
    /// Where it is.
    pub fn bookmark(&self) -> Bookmark {
        let part = PLAN.get(self.stage).map_or("", |(part, _)| part);
        let sums_up = PLAN.iter().filter(|(name, _)| *name == part).count() > 1;
        let after = self.after.as_ref().filter(|_| !sums_up);
        Bookmark {
            part: part.to_owned(),
            after: after.map(|key| key.to_vec()),
            owner: self.owners.from.clone(),
            flaws: self.flaws.clone(),
        }
    }

    /// Has a new look go on where another one was. It stays at its beginning if it has no such part.
    pub fn go_on_at(&mut self, bookmark: Bookmark) {
        let Some(stage) = first_of(&bookmark.part) else {
            return;
        };
        (self.stage, self.after) = (stage, bookmark.after.map(Key::from_vec));
        self.owners.from = bookmark.owner;
        for flaw in bookmark.flaws {
            self.tell(&flaw.subject, flaw.wrong, flaw.remedy);
        }
    }
}
