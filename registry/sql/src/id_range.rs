//! Splits the ID space into ranges by first hex digit, for work that runs in parallel or would take too long in one
//! statement.

use std::ops::Range;

/// The IDs whose first hex digit is in this range. A malformed ID also falls into exactly one range.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct IdRange(Range<u8>);

impl IdRange {
    pub(crate) const ALL: Self = Self(0..16);
    /// The two halves of the ID space. The upper-case and lower-case forms of an ID are in the same half.
    pub(crate) const HALVES: [Self; 2] = [Self(0..8), Self(8..16)];

    /// Splits the range into one range per digit.
    pub(crate) fn split(&self) -> impl Iterator<Item = Self> {
        self.0.clone().map(|digit| Self(digit..digit + 1))
    }

    /// Returns true for the range that starts at digit 0. Its scan also covers the metadata definitions, which have no
    /// UUID.
    pub(crate) const fn is_first(&self) -> bool {
        self.0.start == 0
    }

    pub(crate) fn contains(&self, id: &[u8; 16]) -> bool {
        self.0.contains(&(id[0] >> 4))
    }

    /// Returns the SQL condition that `column` is in this range.
    pub(crate) fn sql_condition(&self, column: &str) -> String {
        let Range { start, end } = self.0;
        match (start, end) {
            (0, 16) => "1 = 1".to_owned(),
            (0, _) => format!("{column} < '{end:x}'"),
            (_, 16) => format!("{column} >= '{start:x}'"),
            _ => format!("{column} >= '{start:x}' AND {column} < '{end:x}'"),
        }
    }
}
