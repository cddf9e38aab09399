//! Builds one page of an image listing: the matching rows after the marker, in the requested order.
//!
//! The default order, newest first, is descending row order. Chunks are evaluated from the marker downwards until the
//! page is full, so a page costs the same with a million images as with a thousand.
//!
//! For any other order, a small set of candidates is sorted in memory. A large set is found by scanning the sort key's
//! index in order, where matches are then frequent enough to fill the page quickly.

use std::{cmp::Ordering, collections::BTreeMap, ops::Bound, sync::Arc};

use glimpse_model::{
    collation::folded_sort_key,
    image::Image,
    query::{Direction, ListQuery, SortKey},
};

use crate::{
    Result,
    changes::Key,
    encoding::fault,
    expr::Candidates,
    outcome::Rejection,
    plan::plan_query,
    postings::{Kind, Posting, bitmap_chunk_of_row, image_sort_index_key, sort_index_kind},
    tables::{IDS, decode_id_index_row_number},
    view::View,
};

/// Pairs of `sort_key` and `sort_dir`, most significant first.
type SortKeys = [(SortKey, Direction)];

impl View {
    /// Returns one page of images. Fails with `Rejected(ImageNotFound)` if the marker is unknown or not visible to the
    /// caller.
    pub fn list(&self, query: &ListQuery) -> Result<Vec<Arc<Image>>> {
        let marker = match query.marker {
            None => None,
            Some(id) => match self.image(id)? {
                Some(image) if self.visible(&image, &query.scope)? => Some(image),
                Some(_) | None => return Err(Rejection::ImageNotFound.into()),
            },
        };
        self.list_images_after_marker(query, marker.as_deref())
    }

    /// Returns one page like [`View::list`], but the marker may also be an image that the caller could see until it was
    /// deleted, for as long as this node remembers it.
    pub fn list_allowing_deleted_marker(&self, query: &ListQuery) -> Result<Vec<Arc<Image>>> {
        let marker = self.find_marker(query)?;
        self.list_images_after_marker(query, marker.as_deref())
    }

    /// Returns how many images match the query, on all of its pages. It reads indexes, not records.
    pub fn count(&self, query: &ListQuery) -> Result<u64> {
        let candidates = Candidates::new(self, plan_query(self, query)?);
        let all = Posting::from_kind(Kind::All);
        let mut count = 0;
        for chunk in self
            .state()
            .bitmap_chunks(&all, 0..=u16::MAX, Direction::Ascending)?
        {
            let number = chunk_number_from_key(&chunk?.0)?;
            count += candidates.rows_in_chunk(number)?.len();
        }
        Ok(count)
    }

    /// Returns the image after which [`View::list_allowing_deleted_marker`] starts its page.
    pub fn find_marker(&self, query: &ListQuery) -> Result<Option<Arc<Image>>> {
        let Some(id) = query.marker else {
            return Ok(None);
        };
        let marker = match self.image(id)? {
            Some(image) if !image.is_deleted() => {
                self.visible(&image, &query.scope)?.then_some(image)
            }
            Some(_) | None => self.state().deleted_markers.get(id, &query.scope),
        };
        Ok(Some(marker.ok_or(Rejection::ImageNotFound)?))
    }

    fn list_images_after_marker(
        &self,
        query: &ListQuery,
        marker: Option<&Image>,
    ) -> Result<Vec<Arc<Image>>> {
        let mut page = Page {
            view: self,
            query,
            images: Vec::new(),
            memory_bytes: 0,
        };
        if query.limit > 0 {
            let candidates = Candidates::new(self, plan_query(self, query)?);
            let all = Posting::from_kind(Kind::All);
            page.fill(&query.sort, &candidates, &all, marker)?;
        }
        Ok(page.images)
    }
}

struct Page<'v> {
    view: &'v View,
    query: &'v ListQuery,
    images: Vec<Arc<Image>>,
    /// Approximate memory used by `images`, in bytes.
    memory_bytes: usize,
}

/// Memory limit for the matching images that are sorted in memory, as a multiple of a page's size limit.
const MAX_SORTED_PAGES: usize = 4;

impl Page<'_> {
    /// Returns the number of matching images up to which sorting them in memory is cheaper than scanning the sort key's
    /// index. Sorting costs one record read per match. Scanning costs about a quarter of a read for each image that it
    /// passes until the page is full.
    fn max_sorted_candidates(&self) -> u64 {
        let limit = self.query.limit as u64;
        let images = self.view.image_count();
        limit.max((limit.saturating_mul(images) / 4).isqrt())
    }

    fn is_full(&self) -> bool {
        self.images.len() >= self.query.limit
            || (self.memory_bytes >= self.query.weight && !self.images.is_empty())
    }

    fn push(&mut self, image: Arc<Image>) {
        self.memory_bytes = self.memory_bytes.saturating_add(image.weight());
        self.images.push(image);
    }

    /// Fills the page with the matching images that come after the marker, ordered by `keys`. Only images in the index
    /// bitmap `driver` are considered: all images at first, then those that tie on the previous sort key.
    fn fill(
        &mut self,
        keys: &SortKeys,
        candidates: &Candidates<'_>,
        driver: &Posting,
        marker: Option<&Image>,
    ) -> Result<()> {
        let Some(((key, direction), rest)) = keys.split_first() else {
            return self.fill_in_creation_order(Direction::Descending, candidates, driver, marker);
        };
        if *key == SortKey::CreatedAt {
            return self.fill_in_creation_order(*direction, candidates, driver, marker);
        }
        if let Some(images) = self.load_matches_if_few(candidates, driver)? {
            self.sort_in_memory_and_fill(keys, images, marker);
            return Ok(());
        }
        let narrowed;
        let candidates = if *driver == Posting::from_kind(Kind::All) {
            candidates
        } else {
            narrowed = candidates.intersect_with(driver);
            &narrowed
        };
        if *key == SortKey::FoldedName {
            return self.fill_in_folded_name_order(*direction, rest, candidates, marker);
        }
        match sort_index_kind(*key) {
            Some(kind) => self.fill_from_sort_index(kind, *direction, rest, candidates, marker),
            None => self.fill_in_id_order(*direction, candidates, marker),
        }
    }

    /// Fills the page in row order, which is creation order.
    fn fill_in_creation_order(
        &mut self,
        direction: Direction,
        candidates: &Candidates<'_>,
        driver: &Posting,
        marker: Option<&Image>,
    ) -> Result<()> {
        // The rows still to visit are `from..=to`.
        let bounds = match (marker, direction) {
            (None, _) => Some((0, u32::MAX)),
            (Some(at), Direction::Ascending) => at.row.checked_add(1).map(|row| (row, u32::MAX)),
            (Some(at), Direction::Descending) => at.row.checked_sub(1).map(|row| (0, row)),
        };
        let Some((from, to)) = bounds else {
            return Ok(());
        };

        let chunks = bitmap_chunk_of_row(from)..=bitmap_chunk_of_row(to);
        let is_unfiltered = *driver == Posting::from_kind(Kind::All);
        for chunk in self.view.state().bitmap_chunks(driver, chunks, direction)? {
            if self.is_full() {
                break;
            }
            let (key, set) = chunk?;
            let rows = candidates.rows_in_chunk(chunk_number_from_key(&key)?)?;
            let filtered;
            let rows = if is_unfiltered {
                &*rows
            } else {
                filtered = set.rows()? & &*rows;
                &filtered
            };

            let mut rows = rows.iter();
            rows.advance_to(from);
            rows.advance_back_to(to);
            while !self.is_full() {
                let row = match direction {
                    Direction::Ascending => rows.next(),
                    Direction::Descending => rows.next_back(),
                };
                let Some(row) = row else { break };
                self.push(self.view.image_at_row(row)?);
            }
        }
        Ok(())
    }

    /// Fills the page in image id order.
    fn fill_in_id_order(
        &mut self,
        direction: Direction,
        candidates: &Candidates<'_>,
        marker: Option<&Image>,
    ) -> Result<()> {
        let after = marker.map(|marker| marker.id.0.as_slice());
        for entry in self.view.state().rows_after(IDS, after, direction)? {
            if self.is_full() {
                break;
            }
            let row = decode_id_index_row_number(&entry?.1)?;
            if candidates.contains(row)? {
                self.push(self.view.image_at_row(row)?);
            }
        }
        Ok(())
    }

    /// Fills the page in case-insensitive order of the names. No index has that order, so this reads the whole name
    /// index, and keeps the entries that belong on this page.
    fn fill_in_folded_name_order(
        &mut self,
        direction: Direction,
        rest: &SortKeys,
        candidates: &Candidates<'_>,
        marker: Option<&Image>,
    ) -> Result<()> {
        let start = marker.map(|marker| folded_sort_key(marker.attributes.name.as_deref()));
        let (first, end) = ([Kind::Name as u8], [Kind::Name as u8 + 1]);
        let span = (Bound::Included(&first[..]), Bound::Excluded(&end[..]));
        let mut next_names = BTreeMap::new();
        for entry in self.view.state().bitmaps(span, direction)? {
            let (key, set) = entry?;
            let name = folded_sort_key(Posting::text_from_key(&key).as_deref());
            let is_passed = start.as_ref().is_some_and(|start| match direction {
                Direction::Ascending => name < *start,
                Direction::Descending => name > *start,
            });
            let chunk = candidates.rows_in_chunk(chunk_number_from_key(&key)?)?;
            if is_passed || set.rows()?.is_disjoint(&chunk) {
                continue;
            }

            let posting = Posting::from_key(&key)
                .ok_or_else(|| invalid_index_key_fault("the key is invalid"))?;
            next_names.insert(name, posting);
            // The marker's own name may have no image left, so the page can need one name more than it has images.
            if next_names.len() > self.query.limit.saturating_add(1) {
                match direction {
                    Direction::Ascending => next_names.pop_last(),
                    Direction::Descending => next_names.pop_first(),
                };
            }
        }

        let mut next_names = Vec::from_iter(next_names);
        if direction == Direction::Descending {
            next_names.reverse();
        }
        for (name, posting) in next_names {
            if self.is_full() {
                break;
            }
            let within = if start.as_ref() == Some(&name) {
                marker
            } else {
                None
            };
            self.fill(rest, candidates, &posting, within)?;
        }
        Ok(())
    }

    /// Fills the page by scanning the index `kind` in order. Images with the same value are sorted by the keys `rest`.
    fn fill_from_sort_index(
        &mut self,
        kind: Kind,
        direction: Direction,
        rest: &SortKeys,
        candidates: &Candidates<'_>,
        marker: Option<&Image>,
    ) -> Result<()> {
        let at = marker.map(|marker| image_sort_index_key(kind, marker));
        // Scan the index from the marker image's value on. Include that value, because other images that have it may
        // sort after the marker.
        let mut first = Key::from([kind as u8]);
        let mut last = Key::from([kind as u8 + 1]);
        match (&at, direction) {
            (None, _) => {}
            (Some(at), Direction::Ascending) => first = at.bitmap_chunk_table_key(0),
            (Some(at), Direction::Descending) => {
                last = at.bitmap_chunk_table_key(u16::MAX);
                last.push(0);
            }
        }

        loop {
            let span = (Bound::Included(&*first), Bound::Excluded(&*last));
            let mut entries = self.view.state().bitmaps(span, direction)?;
            // Find the next indexed value that at least one matching image has.
            let value = loop {
                let Some((key, set)) = entries.next().transpose()? else {
                    return Ok(());
                };
                let chunk = candidates.rows_in_chunk(chunk_number_from_key(&key)?)?;
                if !set.rows()?.is_disjoint(&chunk) {
                    break Posting::from_key(&key)
                        .ok_or_else(|| invalid_index_key_fault("the key is invalid"))?;
                }
            };

            let within = if at.as_ref() == Some(&value) {
                marker
            } else {
                None
            };
            self.fill(rest, candidates, &value, within)?;
            if self.is_full() {
                return Ok(());
            }

            match direction {
                Direction::Ascending => {
                    first = value.bitmap_chunk_table_key(u16::MAX);
                    first.push(0);
                }
                Direction::Descending => last = value.bitmap_chunk_table_key(0),
            }
            if first >= last {
                return Ok(());
            }
        }
    }

    /// Loads all matching images that are in the index bitmap `driver`, or returns `None` if they are too many or too
    /// large to sort in memory.
    fn load_matches_if_few(
        &self,
        candidates: &Candidates<'_>,
        driver: &Posting,
    ) -> Result<Option<Vec<Arc<Image>>>> {
        let limit = self.max_sorted_candidates();
        let mut found = Vec::new();
        let state = self.view.state();
        for entry in state.bitmap_chunks(driver, 0..=u16::MAX, Direction::Ascending)? {
            let (key, set) = entry?;
            let rows = set.rows()? & &*candidates.rows_in_chunk(chunk_number_from_key(&key)?)?;
            if found.len() as u64 + rows.len() > limit {
                return Ok(None);
            }
            found.extend(rows);
        }
        let mut budget = self.query.weight.saturating_mul(MAX_SORTED_PAGES);
        let mut images = Vec::with_capacity(found.len());
        for row in found {
            let image = self.view.image_at_row(row)?;
            budget = match budget.checked_sub(image.weight()) {
                Some(budget) => budget,
                None if images.is_empty() => 0,
                None => return Ok(None),
            };
            images.push(image);
        }
        Ok(Some(images))
    }

    fn sort_in_memory_and_fill(
        &mut self,
        keys: &SortKeys,
        mut images: Vec<Arc<Image>>,
        marker: Option<&Image>,
    ) {
        if let Some(marker) = marker {
            images.retain(|image| {
                compare_images_by_sort_keys(keys, image, marker) == Ordering::Greater
            });
        }
        images.sort_unstable_by(|a, b| compare_images_by_sort_keys(keys, a, b));
        for image in images {
            if self.is_full() {
                break;
            }
            self.push(image);
        }
    }
}

/// Compares two images by `keys`. Null sorts before every value, as `None` does.
fn compare_images_by_sort_keys(keys: &SortKeys, a: &Image, b: &Image) -> Ordering {
    keys.iter()
        .map(|(key, direction)| {
            let ascending = match key {
                SortKey::Name => a.attributes.name.cmp(&b.attributes.name),
                SortKey::FoldedName => folded_sort_key(a.attributes.name.as_deref())
                    .cmp(&folded_sort_key(b.attributes.name.as_deref())),
                SortKey::Status => a.status.as_str().cmp(b.status.as_str()),
                SortKey::ContainerFormat => a
                    .attributes
                    .container_format
                    .cmp(&b.attributes.container_format),
                SortKey::DiskFormat => a.attributes.disk_format.cmp(&b.attributes.disk_format),
                SortKey::Size => a.size.cmp(&b.size),
                SortKey::Id => a.id.cmp(&b.id),
                SortKey::CreatedAt => a.row.cmp(&b.row),
                SortKey::UpdatedAt => a.updated_at.cmp(&b.updated_at),
            };
            match direction {
                Direction::Ascending => ascending,
                Direction::Descending => ascending.reverse(),
            }
        })
        .find(|order| order.is_ne())
        .unwrap_or(Ordering::Equal)
}

fn chunk_number_from_key(key: &[u8]) -> Result<u16> {
    let chunk = key
        .last_chunk()
        .ok_or_else(|| invalid_index_key_fault("the key is too short"))?;
    Ok(u16::from_be_bytes(*chunk))
}

fn invalid_index_key_fault(cause: &str) -> glimpse_replication::Fault {
    fault("reading an index key")(cause)
}
