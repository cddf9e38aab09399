//! Lists images by what the registry has no index for: their last use, and whether they are short of copies.
//!
//! It filters the registry's own pages. For the last use, it skips only images that have been used, whose number is
//! bounded. The filter for missing copies may reject every record, so its pages end after a bounded search.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::ImageId;
use glimpse_model::{
    image::Image,
    query::{Comparison, Direction, Filter, ListQuery, TimeColumn},
};
use glimpse_registry::{Result, View};
use glimpse_replication::Fault;

use super::{last_use::Coverage, use_order::UseOrder};
use crate::services::Services;

/// The fewest images that are requested from the registry at once.
pub(super) const BATCH: usize = 128;

/// A search for missing copies ends its page after it has examined this many images for each requested one.
const MAX_EXAMINED_PER_RESULT: usize = 100;

/// A search for missing copies ends its page after this time.
const MAX_SEARCH_TIME: Duration = Duration::from_secs(1);

/// Tells whether an image is short of copies.
pub type CopyTest = Box<dyn Fn(&Image) -> bool>;

/// Builds a [`CopyTest`]. The workers provide it, because they decide how many copies an image needs.
pub type CopyTestBuilder = fn(&Arc<Services>, &View) -> Result<CopyTest>;

/// Conditions and an order in addition to those of a [`ListQuery`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UseQuery {
    /// Selects the images for which no request has been seen for this long. The caller must still remove those with
    /// [clones](super::clones).
    pub unused_for: Option<Duration>,
    /// Sorts by last use. An image without a known use is placed by its creation.
    pub order: Option<Direction>,
    /// Selects the images that have fewer readable copies than they should.
    pub short_of_copies: bool,
}

/// One page of a listing.
#[derive(Default)]
pub struct UsePage {
    /// The matching images.
    pub images: Vec<Arc<Image>>,
    /// The marker of the next page, if a search for missing copies ended before this page was full.
    pub resume_after: Option<ImageId>,
}

impl UseQuery {
    /// Returns one page. Blocks.
    pub fn list(
        self,
        services: &Arc<Services>,
        view: &View,
        query: &ListQuery,
        coverage: &Coverage,
    ) -> Result<UsePage> {
        let tracker = &services.data.last_use;
        let mut query = query.clone();
        let cutoff = self
            .unused_for
            .map(|period| services.registry.clock().minus(period));
        if let Some(cutoff) = cutoff {
            if coverage.tracked_since.is_none_or(|since| since > cutoff) {
                return Ok(UsePage::default());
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
        let mut page = FilteredPage {
            view,
            query: &query,
            is_wanted: &is_wanted,
            deadline: self
                .short_of_copies
                .then(|| Instant::now() + MAX_SEARCH_TIME),
            found: UsePage::default(),
            weight: 0,
            examined: 0,
        };
        match self.order {
            Some(direction) => {
                page.add_in_order_of_use(UseOrder::new(view, tracker, &query, direction, cutoff)?)?;
            }
            None => page.add_in_query_order()?,
        }
        Ok(page.found)
    }
}

struct FilteredPage<'a> {
    view: &'a View,
    query: &'a ListQuery,
    is_wanted: &'a dyn Fn(&Image) -> bool,
    /// Set if the page may end before it is full.
    deadline: Option<Instant>,
    found: UsePage,
    weight: usize,
    examined: usize,
}

impl FilteredPage<'_> {
    fn has_ended(&self) -> bool {
        self.found.images.len() >= self.query.limit
            || self.weight >= self.query.weight.max(1)
            || self.found.resume_after.is_some()
    }

    fn add_matching_images(&mut self, batch: Vec<Arc<Image>>) {
        let last = batch.last().map(|image| image.id);
        self.examined += batch.len();
        for image in batch {
            if !self.has_ended() && (self.is_wanted)(&image) {
                self.weight += image.weight();
                self.found.images.push(image);
            }
        }
        if let Some(deadline) = self.deadline
            && !self.has_ended()
            && (self.examined / MAX_EXAMINED_PER_RESULT >= self.query.limit
                || Instant::now() >= deadline)
        {
            self.found.resume_after = last;
        }
    }

    fn add_in_query_order(&mut self) -> Result<()> {
        let mut query = ListQuery {
            limit: self.query.limit.max(BATCH),
            ..self.query.clone()
        };
        while !self.has_ended() {
            let batch = self.view.list_allowing_deleted_marker(&query)?;
            let Some(last) = batch.last() else { break };
            query.marker = Some(last.id);
            self.add_matching_images(batch);
        }
        Ok(())
    }

    fn add_in_order_of_use(&mut self, mut order: UseOrder<'_>) -> Result<()> {
        while !self.has_ended() {
            let Some(image) = order.next_image()? else {
                break;
            };
            // An image that is used during the listing comes up a second time.
            if self.found.images.iter().all(|seen| seen.id != image.id) {
                self.add_matching_images(vec![image]);
            }
        }
        Ok(())
    }
}
