//! Parts of all ids, by their first digits: for work that is done side by side, or that one statement would take too long for.

use std::ops::Range;

/// The ids whose first digit is one of these. What is no id belongs to one share, too.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Share(Range<u8>);

impl Share {
    pub(crate) const ALL: Self = Self(0..16);
    /// Both spellings of an id are in the same one.
    pub(crate) const HALVES: [Self; 2] = [Self(0..8), Self(8..16)];

    /// One for each of its digits.
    pub(crate) fn split(&self) -> impl Iterator<Item = Self> {
        self.0.clone().map(|digit| Self(digit..digit + 1))
    }

    /// Whether what has no id is its, too.
    pub(crate) const fn is_first(&self) -> bool {
        self.0.start == 0
    }

    pub(crate) fn has(&self, id: &[u8; 16]) -> bool {
        self.0.contains(&(id[0] >> 4))
    }

    /// The condition that a column is in it.
    pub(crate) fn of(&self, column: &str) -> String {
        let Range { start, end } = self.0;
        match (start, end) {
            (0, 16) => "1 = 1".to_owned(),
            (0, _) => format!("{column} < '{end:x}'"),
            (_, 16) => format!("{column} >= '{start:x}'"),
            _ => format!("{column} >= '{start:x}' AND {column} < '{end:x}'"),
        }
    }
}
