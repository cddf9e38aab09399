//! Orders images by the time since which they are unused: their last use, or their creation if no use was seen.
//!
//! It merges the registry's order of creation with the tracker's order of uses. Times are whole seconds, and within one
//! second a creation comes before a use.

use std::{collections::VecDeque, sync::Arc};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::Image,
    query::{Comparison, Direction, Filter, ListQuery, SortKey, TimeColumn},
};
use glimpse_registry::{Result, View};

use super::{
    from_unix_seconds,
    last_use::{LastUse, UseTracker},
    listing::BATCH,
    unix_seconds,
};

/// Returns an image's place in the ascending order. Images with the same place are in the order of their creation.
pub fn place_in_use_order(tracker: &UseTracker, image: &Image) -> (u64, Option<ImageId>) {
    match tracker.find(image.id) {
        Some((time, id)) => (time, Some(id)),
        None => (unix_seconds(image.created_at), None),
    }
}

/// The images of a query that follow its marker.
pub(super) struct UseOrder<'a> {
    view: &'a View,
    tracker: &'a UseTracker,
    query: &'a ListQuery,
    direction: Direction,
    /// Uses after this time are skipped.
    cutoff: Option<Timestamp>,
    /// The next images in the order of creation, including those that have been used.
    created: VecDeque<Arc<Image>>,
    /// The query for the images that follow `created`, unless there are none.
    more_created: Option<ListQuery>,
    /// The next images in the order of their uses, each with the time of that use.
    used: VecDeque<(u64, Arc<Image>)>,
    /// The use after which the tracker is read next.
    last_read_use: Option<LastUse>,
}

impl<'a> UseOrder<'a> {
    pub(super) fn new(
        view: &'a View,
        tracker: &'a UseTracker,
        query: &'a ListQuery,
        direction: Direction,
        cutoff: Option<Timestamp>,
    ) -> Result<Self> {
        let mut by_creation = ListQuery {
            sort: vec![(SortKey::CreatedAt, direction)],
            limit: BATCH,
            ..query.clone()
        };

        // The marker is in one of the two orders. Its time gives the place in the other.
        let mut last_read_use = query.marker.and_then(|id| tracker.find(id));
        if let Some((time, _)) = last_read_use {
            let comparison = match direction {
                Direction::Ascending => Comparison::Gt,
                Direction::Descending => Comparison::Lte,
            };
            let filter = Filter::Time(TimeColumn::CreatedAt, comparison, from_unix_seconds(time));
            by_creation.filters.push(filter);
            by_creation.marker = None;
        } else if let Some(marker) = view.find_marker(query)? {
            let before = unix_seconds(marker.created_at).saturating_sub(1);
            last_read_use = Some(match direction {
                Direction::Ascending => (before, ImageId([u8::MAX; 16])),
                Direction::Descending => (before + 1, ImageId([0; 16])),
            });
        }

        Ok(Self {
            view,
            tracker,
            query,
            direction,
            cutoff,
            created: VecDeque::new(),
            more_created: Some(by_creation),
            used: VecDeque::new(),
            last_read_use,
        })
    }

    pub(super) fn next_image(&mut self) -> Result<Option<Arc<Image>>> {
        self.read_more_used()?;
        loop {
            self.read_more_created()?;
            let is_use_next = match (self.created.front(), self.used.front()) {
                (Some(image), Some((time, _))) => match self.direction {
                    Direction::Ascending => *time < unix_seconds(image.created_at),
                    Direction::Descending => *time >= unix_seconds(image.created_at),
                },
                (None, _) => true,
                (Some(_), None) => false,
            };
            if is_use_next {
                return Ok(self.used.pop_front().map(|(_, image)| image));
            }

            // An image that has been used has its place in the other order.
            if let Some(image) = self.created.pop_front()
                && self.tracker.find(image.id).is_none()
            {
                return Ok(Some(image));
            }
        }
    }

    fn read_more_created(&mut self) -> Result<()> {
        if self.created.is_empty()
            && let Some(mut query) = self.more_created.take()
        {
            self.created = self.view.list_allowing_deleted_marker(&query)?.into();
            if let Some(last) = self.created.back() {
                query.marker = Some(last.id);
                self.more_created = Some(query);
            }
        }
        Ok(())
    }

    fn read_more_used(&mut self) -> Result<()> {
        while self.used.is_empty() {
            let mut uses = self
                .tracker
                .list_uses_after(self.last_read_use, self.direction, BATCH);
            let Some(&last) = uses.last() else { break };
            self.last_read_use = Some(last);
            if let Some(cutoff) = self.cutoff {
                uses.retain(|(time, _)| from_unix_seconds(*time) <= cutoff);
            }
            if uses.is_empty() {
                continue;
            }

            let mut query = ListQuery {
                sort: vec![(SortKey::CreatedAt, self.direction)],
                marker: None,
                limit: BATCH,
                weight: usize::MAX,
                ..self.query.clone()
            };
            let ids = uses.iter().map(|(_, id)| *id);
            query.filters.insert(0, Filter::Id(ids.collect()));
            let images = self.view.list(&query)?;
            for (time, id) in uses {
                if let Some(image) = images.iter().find(|image| image.id == id) {
                    self.used.push_back((time, Arc::clone(image)));
                }
            }
        }
        Ok(())
    }
}
