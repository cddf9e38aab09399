//! Models image listings: which images a caller gets, and in which order.

use std::cmp::Ordering;

use glimpse_tests::Persona;

use super::{
    Expected, ExpectedBody, Image, Model, PAGE, can_see, expect_error, expect_success, is_admin,
    lookup_finds, owns,
};
use crate::step::Listing;

impl Model {
    pub(super) fn list(&self, caller: &Persona, listing: &Listing) -> Expected {
        let mut rows = self.matching_images(caller, listing);
        if let Some(marker) = &listing.marker {
            let marker = self.images.get(marker).or(self.deleted.get(marker));
            let Some(marker) = marker.filter(|image| lookup_finds(caller, image)) else {
                return expect_error(&[400]);
            };
            // The marker defines the position even if the filters exclude the marker image.
            rows.retain(|image| self.compare_by_sort_key(listing, image, marker).is_gt());
        }
        let limit = listing.limit.min(PAGE);
        let full = limit > 0 && rows.len() >= limit;
        rows.truncate(limit);
        // Images that the policy hides are removed from the page and not replaced.
        rows.retain(|image| can_see(caller, image));
        let ids: Vec<String> = rows.into_iter().map(|image| image.id.clone()).collect();
        // A full page has a `next` link, even if the next page is empty. If the policy hides a whole page, the listing
        // ends there even though more images may follow.
        let next = full && !ids.is_empty();
        let mut expected = expect_success(200, ExpectedBody::Ids { ids, next });
        let marker = listing.marker.as_ref();
        if marker.is_some_and(|id| self.deleted_before_restart.contains(id)) {
            expected.statuses.push(400);
        }
        expected
    }

    /// Returns the IDs that a client gets by following all pages of a listing.
    pub(crate) fn all_pages(&self, caller: &Persona, listing: &Listing) -> Vec<String> {
        let rows = self.matching_images(caller, listing);
        let mut ids = Vec::new();
        let mut at = 0;
        loop {
            let page = &rows[at..rows.len().min(at + listing.limit)];
            let shown = page.iter().filter(|image| can_see(caller, image));
            ids.extend(shown.map(|image| image.id.clone()));
            match page.iter().rposition(|image| can_see(caller, image)) {
                Some(last) if page.len() == listing.limit => at += last + 1,
                _ => return ids,
            }
        }
    }

    /// Returns the images that the listing's query finds, in sort order, before the policy is applied.
    fn matching_images(&self, caller: &Persona, listing: &Listing) -> Vec<&Image> {
        let member_status = listing.filter_value("member_status").unwrap_or("accepted");
        let visibility = listing.filter_value("visibility").unwrap_or_default();
        let hidden = listing.filter_value("os_hidden") == Some("true");
        let listed = self.images.values().filter(|image| {
            let own = owns(caller, image);
            let shared = image.visibility == "shared"
                && image.members.get(&caller.project).is_some_and(|status| {
                    member_status == "all" || status.as_str() == member_status
                });
            let open = matches!(image.visibility.as_str(), "public" | "community");
            if !(is_admin(caller) || own || shared || open) {
                return false;
            }
            let of_visibility = match visibility {
                "" => image.visibility != "community" || own,
                "all" => true,
                one => image.visibility == one,
            };
            let mut filters = listing.filters.iter();
            of_visibility
                && image.os_hidden == hidden
                && filters.all(|(key, value)| matches(image, key, value))
        });
        let mut images: Vec<&Image> = listed.collect();
        images.sort_by(|one, other| self.compare_by_sort_key(listing, one, other));
        images
    }

    /// Compares two images by the listing's sort key. Ties are broken by creation order, in the same direction.
    fn compare_by_sort_key(&self, listing: &Listing, one: &Image, other: &Image) -> Ordering {
        let row = |image: &Image| self.order.iter().position(|id| *id == image.id);
        let (key, ascending) = listing.sort.unwrap_or(("created_at", false));
        let order = match key {
            "id" => one.id.cmp(&other.id),
            "name" => one.name.as_str().cmp(&other.name.as_str()),
            "status" => one.status.cmp(other.status),
            "size" => {
                let size = |image: &Image| image.data.as_ref().map(Vec::len);
                size(one).cmp(&size(other))
            }
            "disk_format" => one.formats.cmp(&other.formats),
            _ => row(one).cmp(&row(other)),
        };
        let order = order.then(row(one).cmp(&row(other)));
        if ascending { order } else { order.reverse() }
    }
}

/// Returns whether `value` matches a filter of the form `a`, `eq:a` or `in:a,b`.
fn matches_filter_value(filter: &str, value: &str) -> bool {
    match filter.split_once(':') {
        Some(("in", list)) => list.split(',').any(|one| one == value),
        Some((_, one)) => one == value,
        None => filter == value,
    }
}

fn matches(image: &Image, key: &str, value: &str) -> bool {
    match key {
        "visibility" | "os_hidden" | "member_status" => true,
        "name" => image
            .name
            .as_str()
            .is_some_and(|name| matches_filter_value(value, name)),
        "created_at" => {
            let (operator, time) = match value.split_once(':') {
                Some((operator, time)) if !operator.contains('-') => (operator, time),
                _ => ("eq", value),
            };
            // Timestamps in the same format sort correctly as strings.
            let order = image.created_at.as_str().cmp(time);
            match operator {
                "eq" => order.is_eq(),
                "neq" => order.is_ne(),
                "lt" => order.is_lt(),
                "lte" => order.is_le(),
                "gt" => order.is_gt(),
                _ => order.is_ge(),
            }
        }
        "tag" => image.tags.contains(value),
        "status" => matches_filter_value(value, image.status),
        "owner" => image.owner.as_deref() == Some(value),
        "protected" => image.protected.to_string() == value,
        "size_min" => {
            let minimum: usize = value.parse().expect("a number");
            image
                .data
                .as_ref()
                .is_some_and(|data| data.len() >= minimum)
        }
        property => image
            .properties
            .get(property)
            .is_some_and(|has| has == value),
    }
}
