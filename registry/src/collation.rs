//! Finds the names in the index that are equal under MySQL's default collation ([`glimpse_model::collation`]).
//!
//! The index of names is in byte order, so equal names are scattered over it. A skip scan finds
//! them: it seeks to the lowest spelling that could match, reads the name that is there, and
//! computes the next spelling to seek to. Each seek skips all names in between.

use std::{collections::BTreeSet, ops::Bound};

use glimpse_model::collation::{equivalent_chars, fold_case_and_accents, names_equal};
use glimpse_model::query::{Direction, TextColumn};

use crate::{
    Result,
    encoding::fault,
    postings::{Kind, Posting},
    view::View,
};

/// Returns one spelling for each group of equal names.
pub(crate) fn dedupe_names_by_collation(names: &[String]) -> BTreeSet<String> {
    let keys = names
        .iter()
        .map(|name| fold_case_and_accents(name.trim_end_matches(' ')));
    keys.collect()
}

/// Returns the index keys (postings) of all image names that equal one of `names` under the collation. A key may repeat.
pub(crate) fn find_equal_name_postings(view: &View, names: &[String]) -> Result<Vec<Posting>> {
    let wanted = dedupe_names_by_collation(names);
    let mut found = Vec::new();
    let mut seeks = 0;
    for name in &wanted {
        // Each skip scan visits every spelling of its prefixes, which can be all names in the index. Once the scans have
        // cost as much as reading the index, read it once instead of once for each name.
        if seeks > view.image_count() {
            return scan_all_names(view, &wanted);
        }

        let mut next = Some(String::new());
        while let Some(from) = next {
            seeks += 1;
            let Some(indexed) = first_image_name_from(view, &from)? else {
                break;
            };
            if names_equal(&indexed, name) {
                found.push(Posting::for_text_column(TextColumn::Name, &indexed));
            }
            next = next_skip_scan_prefix(&indexed, name);
        }
    }
    Ok(found)
}

/// Reads the whole index of names, and returns the keys of those whose lowest spelling is in `wanted`.
fn scan_all_names(view: &View, wanted: &BTreeSet<String>) -> Result<Vec<Posting>> {
    let mut found = Vec::new();
    view.visit_image_names(|name| {
        if wanted.contains(&fold_case_and_accents(name.trim_end_matches(' '))) {
            found.push(Posting::for_text_column(TextColumn::Name, &name));
        }
        true
    })?;
    Ok(found)
}

impl View {
    /// Passes the names in the index to `visit` for as long as it returns true, and returns whether that reached the
    /// end. It reads no records. A name may repeat, or belong to no image any more.
    pub fn visit_image_names(&self, mut visit: impl FnMut(String) -> bool) -> Result<bool> {
        let start = [Kind::Name as u8];
        let end = [Kind::Name as u8 + 1];
        let span = (Bound::Included(&start[..]), Bound::Excluded(&end[..]));
        for entry in self.state().bitmaps(span, Direction::Ascending)? {
            let (key, _) = entry?;
            if Posting::text_from_key(&key).is_some_and(|name| !visit(name)) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns the lowest image name that does not sort before `from`.
fn first_image_name_from(view: &View, from: &str) -> Result<Option<String>> {
    let start = Posting::for_text_column(TextColumn::Name, from).bitmap_chunk_table_key(0);
    let end = [Kind::Name as u8 + 1];
    let span = (Bound::Included(&start[..]), Bound::Excluded(&end[..]));
    let mut sets = view.state().bitmaps(span, Direction::Ascending)?;
    let Some((key, _)) = sets.next().transpose()? else {
        return Ok(None);
    };
    // A damaged key that sorts before `from` would make a scan loop forever.
    let name = Posting::text_from_key(&key).filter(|name| name.as_str() >= from);
    let name = name.ok_or_else(|| fault("reading an index key")("it contains no name"))?;
    Ok(Some(name))
}

/// Returns where the skip scan seeks next: the lowest string after `name` that is a prefix of a name equal to `wanted`
/// under the collation.
fn next_skip_scan_prefix(name: &str, wanted: &str) -> Option<String> {
    let padded = wanted.chars().chain(std::iter::repeat(' '));
    // `None` is the end of the name, which sorts before every character.
    let characters = name
        .char_indices()
        .map(|(at, character)| (at, Some(character)));
    let characters = characters.chain([(name.len(), None)]);
    // Find the last position, up to the first mismatch, at which a higher character would match.
    let mut last = None;
    for ((at, character), expected) in characters.zip(padded) {
        if let Some(higher) = equivalent_chars(expected).find(|other| Some(*other) > character) {
            last = Some((at, higher));
        }
        if !equivalent_chars(expected).any(|other| Some(other) == character) {
            break;
        }
    }
    let (at, higher) = last?;
    Some(format!("{}{higher}", name.get(..at)?))
}
