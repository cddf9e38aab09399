//! Describes a set of rows as an expression over the bitmap indexes.
//!
//! An expression is evaluated one chunk of 65,536 rows at a time, so a page of a listing reads only the chunks that it
//! needs.

use std::{
    cell::RefCell,
    collections::HashMap,
    ops::{Range, RangeInclusive},
    rc::Rc,
};

use glimpse_replication::Fault;
use roaring::RoaringBitmap;

use crate::{
    postings::{Kind, PRESENT_BIT, Posting, bitmap_chunk_of_row},
    view::View,
};

/// An expression that selects image rows.
#[derive(Debug, Clone)]
pub(crate) enum Expr {
    /// The rows in the index bitmap with this key.
    Posting(Posting),
    /// The intersection of the operands. Put the cheapest and most selective operand first.
    And(Vec<Expr>),
    /// The union of the operands.
    Or(Vec<Expr>),
    /// The complement of the operand.
    Not(Box<Expr>),
    /// The rows in this range of row numbers.
    Rows(Range<u64>),
    /// An explicit set of rows.
    Set(RoaringBitmap),
    /// The rows whose numeric attribute, such as size, is in this inclusive range.
    Between(Kind, RangeInclusive<u64>),
    /// The empty set.
    Nothing,
}

impl Expr {
    /// Returns the complement of this expression.
    pub(crate) fn not(self) -> Self {
        Self::Not(Box::new(self))
    }

    /// Returns the rows of `within` that match. All rows of `within` must belong to `chunk`.
    fn eval(
        &self,
        view: &View,
        chunk: u16,
        within: &RoaringBitmap,
    ) -> Result<RoaringBitmap, Fault> {
        if within.is_empty() {
            return Ok(RoaringBitmap::new());
        }

        match self {
            Self::Posting(posting) => Ok(view.state().bitmap(posting, chunk)?.rows()? & within),

            Self::And(all) => {
                let mut rows = within.clone();
                for each in all {
                    rows = each.eval(view, chunk, &rows)?;
                }
                Ok(rows)
            }
            Self::Or(any) => {
                let mut rows = RoaringBitmap::new();
                for each in any {
                    rows |= each.eval(view, chunk, within)?;
                }
                Ok(rows)
            }
            Self::Not(inner) => Ok(within - inner.eval(view, chunk, within)?),

            Self::Rows(range) => {
                let mut rows = within.clone();
                rows.remove_range(..saturate_to_u32(range.start));
                if range.end <= u64::from(u32::MAX) {
                    rows.remove_range(saturate_to_u32(range.end)..);
                }
                Ok(rows)
            }
            Self::Set(set) => Ok(within & set),
            Self::Between(kind, range) => {
                filter_rows_by_numeric_range(view, chunk, within, *kind, range)
            }
            Self::Nothing => Ok(RoaringBitmap::new()),
        }
    }
}

fn saturate_to_u32(row: u64) -> u32 {
    u32::try_from(row).unwrap_or(u32::MAX)
}

/// Returns the rows of `within` whose number is in `range`. Null never matches.
///
/// The checkpointed index has one bitmap per bit position, and these are read from the highest bit down. While a row's
/// bits equal those of a bound, it is undecided. The first bit that differs puts it above or below that bound.
fn filter_rows_by_numeric_range(
    view: &View,
    chunk: u16,
    within: &RoaringBitmap,
    kind: Kind,
    range: &RangeInclusive<u64>,
) -> Result<RoaringBitmap, Fault> {
    let nullable = matches!(kind, Kind::SizeBits | Kind::VirtualSizeBits);
    let (low, high) = range.clone().into_inner();
    if low > high {
        return Ok(RoaringBitmap::new());
    }

    let slice = |bit| {
        view.state()
            .bitmap(&Posting::for_numeric_bit(kind, bit), chunk)?
            .rows()
    };
    let present = if nullable {
        slice(PRESENT_BIT)? & within
    } else {
        within.clone()
    };

    let check_low = low > 0;
    let check_high = high < u64::MAX;
    let mut above = RoaringBitmap::new();
    let mut below = RoaringBitmap::new();
    let undecided = |is_checked: bool| is_checked.then(|| present.clone());
    let mut at_low = undecided(check_low).unwrap_or_default();
    let mut at_high = undecided(check_high).unwrap_or_default();

    for bit in (0..64).rev() {
        if at_low.is_empty() && at_high.is_empty() {
            break;
        }
        let ones = slice(bit)?;
        if low >> bit & 1 == 1 {
            at_low &= &ones;
        } else {
            above |= &at_low & &ones;
            at_low -= &ones;
        }
        if high >> bit & 1 == 1 {
            below |= &at_high - &ones;
            at_high &= &ones;
        } else {
            at_high -= &ones;
        }
    }

    let mut rows = present;
    if check_low {
        rows &= above | at_low;
    }
    if check_high {
        rows &= below | at_high;
    }

    // The bit slices reflect only the last checkpoint, so check each value that has changed since then individually.
    for (row, number) in view.state().changed_numeric_attributes(kind, chunk) {
        let is_present = !nullable || number >> PRESENT_BIT & 1 == 1;
        if is_present && range.contains(&(number as u64)) {
            rows.insert(row)
        } else {
            rows.remove(row)
        };
    }
    Ok(rows & within)
}

/// The image rows that match an expression in a view. They are computed on demand and cached for each chunk of rows.
pub(crate) struct Candidates<'v> {
    view: &'v View,
    expr: Expr,
    cached: RefCell<HashMap<u16, Rc<RoaringBitmap>>>,
}

impl<'v> Candidates<'v> {
    pub(crate) fn new(view: &'v View, expr: Expr) -> Self {
        Self {
            view,
            expr,
            cached: RefCell::default(),
        }
    }

    /// Returns the matching rows that are also in the index bitmap of `posting`.
    pub(crate) fn intersect_with(&self, posting: &Posting) -> Self {
        let expr = Expr::And(vec![Expr::Posting(posting.clone()), self.expr.clone()]);
        Self::new(self.view, expr)
    }

    /// Returns the matching rows in one chunk.
    pub(crate) fn rows_in_chunk(&self, chunk: u16) -> Result<Rc<RoaringBitmap>, Fault> {
        if let Some(rows) = self.cached.borrow().get(&chunk) {
            return Ok(Rc::clone(rows));
        }
        let listed = Posting::from_kind(Kind::All);
        let all = self.view.state().bitmap(&listed, chunk)?.rows()?;
        let rows = Rc::new(self.expr.eval(self.view, chunk, &all)?);
        self.cached.borrow_mut().insert(chunk, Rc::clone(&rows));
        Ok(rows)
    }

    /// Returns true if the row matches the expression.
    pub(crate) fn contains(&self, row: u32) -> Result<bool, Fault> {
        Ok(self.rows_in_chunk(bitmap_chunk_of_row(row))?.contains(row))
    }
}
