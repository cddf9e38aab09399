//! Lists images by what the registry has no index for: their last use, and whether they are short of copies.
//!
//! It filters the registry's own pages. For the last use, it skips only images that have been used, whose number is
//! bounded. The filter for missing copies may read every record.

use std::{sync::Arc, time::Duration};

use glimpse_registry::{
    Result, View,
    image::{Image, ImageId, Timestamp},
    query::{Comparison, Direction, Filter, ListQuery, SortKey, TimeColumn},
};
use glimpse_replication::Fault;

use super::last_use::Coverage;
use crate::services::Services;

/// The fewest images that are requested from the registry at once.
const BATCH: usize = 128;

/// Tells whether an image is short of copies.
pub type CopyTest = Box<dyn Fn(&Image) -> bool>;

/// Builds a [`CopyTest`]. The workers provide it, because they decide how many copies an image needs.
pub type CopyTestBuilder = fn(&Arc<Services>, &View) -> Result<CopyTest>;

/// Conditions and an order in addition to those of a [`ListQuery`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UseQuery {
    /// Selects the images that are known to be unused for this long.
    pub unused_for: Option<Duration>,
    /// Sorts by last use. Images without a known use count as the oldest, and are ordered by their creation.
    pub order: Option<Direction>,
    /// Selects the images that have fewer readable copies than they should.
    pub short_of_copies: bool,
}

impl UseQuery {
    /// Returns one page. Blocks.
    pub fn list(
        self,
        services: &Arc<Services>,
        view: &View,
        query: &ListQuery,
        coverage: &Coverage,
    ) -> Result<Vec<Arc<Image>>> {
        let tracker = &services.data.last_use;
        let mut query = query.clone();
        let cutoff = self
            .unused_for
            .map(|period| services.registry.clock().minus(period));
        if let Some(cutoff) = cutoff {
            if coverage.tracked_since.is_none_or(|since| since > cutoff) {
                return Ok(Vec::new());
            }
            query
                .filters
                .push(Filter::Time(TimeColumn::CreatedAt, Comparison::Lte, cutoff));
        }
        let mut is_short = None;
        if self.short_of_copies {
            let build = services.data.copy_test.get();
            let build = build
                .ok_or_else(|| Fault::new("counting copies", "the workers have not started"))?;
            is_short = Some(build(services, view)?);
        }
        let is_wanted = |image: &Image| {
            (cutoff.is_none() || tracker.get(image) <= cutoff)
                && is_short.as_ref().is_none_or(|is_short| is_short(image))
        };
        if let Some(direction) = self.order {
            query.sort = vec![(SortKey::CreatedAt, direction)];
        }
        let mut page = FilteredPage {
            view,
            query: &query,
            images: Vec::new(),
            weight: 0,
        };
        let Some(direction) = self.order else {
            page.add_in_query_order(query.marker, &is_wanted)?;
            return Ok(page.images);
        };

        let is_never_used = |image: &Image| tracker.get(image).is_none() && is_wanted(image);
        let mut used = tracker.all();
        used.sort_unstable();
        if direction == Direction::Descending {
            used.reverse();
        }
        let position = used.iter().position(|(_, id)| Some(*id) == query.marker);
        let used = &used[position.map_or(0, |at| at + 1)..];
        let never_used_marker = query.marker.filter(|_| position.is_none());
        if direction == Direction::Ascending {
            if position.is_none() {
                page.add_in_query_order(never_used_marker, &is_never_used)?;
            }
            page.add_in_given_order(used, &is_wanted)?;
        } else {
            if never_used_marker.is_none() {
                page.add_in_given_order(used, &is_wanted)?;
            }
            page.add_in_query_order(never_used_marker, &is_never_used)?;
        }
        Ok(page.images)
    }
}

struct FilteredPage<'a> {
    view: &'a View,
    query: &'a ListQuery,
    images: Vec<Arc<Image>>,
    weight: usize,
}

impl FilteredPage<'_> {
    fn is_full(&self) -> bool {
        self.images.len() >= self.query.limit || self.weight >= self.query.weight.max(1)
    }

    fn add(&mut self, batch: Vec<Arc<Image>>, is_wanted: &dyn Fn(&Image) -> bool) {
        for image in batch {
            if !self.is_full() && is_wanted(&image) {
                self.weight += image.weight();
                self.images.push(image);
            }
        }
    }

    fn add_in_query_order(
        &mut self,
        marker: Option<ImageId>,
        is_wanted: &dyn Fn(&Image) -> bool,
    ) -> Result<()> {
        let mut query = ListQuery {
            marker,
            limit: self.query.limit.max(BATCH),
            ..self.query.clone()
        };
        while !self.is_full() {
            let batch = self.view.list_allowing_deleted_marker(&query)?;
            let Some(last) = batch.last() else { break };
            query.marker = Some(last.id);
            self.add(batch, is_wanted);
        }
        Ok(())
    }

    fn add_in_given_order(
        &mut self,
        uses: &[(Timestamp, ImageId)],
        is_wanted: &dyn Fn(&Image) -> bool,
    ) -> Result<()> {
        for uses in uses.chunks(BATCH) {
            if self.is_full() {
                break;
            }
            let mut query = ListQuery {
                marker: None,
                limit: BATCH,
                weight: usize::MAX,
                ..self.query.clone()
            };
            query
                .filters
                .insert(0, Filter::Id(uses.iter().map(|(_, id)| *id).collect()));
            let mut batch = self.view.list(&query)?;
            batch.sort_by_cached_key(|image| uses.iter().position(|(_, id)| *id == image.id));
            self.add(batch, is_wanted);
        }
        Ok(())
    }
}
