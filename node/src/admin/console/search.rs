//! Finds one page of the images of all projects through the registry's indexes. The work for a page does not grow with
//! the number of images.

use std::{cmp::Reverse, sync::Arc};

use glimpse_registry::{
    Result, View,
    image::Image,
    query::{
        Direction, Filter, ListQuery, MemberFilter, Scope, SortKey, TextColumn, VisibilityFilter,
    },
    status::Status,
};

const PAGE_IMAGES: usize = 50;

/// A page ends early once its records, which may have large properties, take this many bytes.
const MAX_PAGE_BYTES: usize = 8 << 20;

const MAX_TEXT_CHARACTERS: usize = 255;

/// What the operator is looking for.
pub(super) enum Search {
    /// The images that pass all filters, newest first.
    Filtered(Vec<Filter>),
    /// The images whose names begin with this text, ignoring case and accents, by name.
    NamePrefix(String),
}

#[derive(Default)]
pub(super) struct SearchPage {
    pub(super) images: Vec<Arc<Image>>,
    /// Whether another page may follow.
    pub(super) has_more: bool,
}

impl Search {
    /// Interprets the search form: `field` is what `text` is compared with.
    pub(super) fn parse(field: &str, text: String) -> std::result::Result<Self, &'static str> {
        let filter = match field {
            _ if text.chars().count() > MAX_TEXT_CHARACTERS => {
                return Err("a search has at most 255 characters");
            }
            "name" | "owner" | "tag" | "status" if text.is_empty() => {
                return Ok(Self::Filtered(Vec::new()));
            }
            "name" => match text.parse() {
                Ok(id) => Filter::Id(vec![id]),
                Err(_) => return Ok(Self::NamePrefix(text)),
            },
            "owner" => Filter::Text(TextColumn::Owner, vec![text]),
            "tag" => Filter::Tag(text),
            "status" => match Status::parse(&text.to_lowercase()) {
                Some(status) => Filter::Status(vec![status]),
                None => Filter::Nothing,
            },
            _ => return Err("images can be searched by name, owner, tag or status"),
        };
        Ok(Self::Filtered(vec![filter]))
    }

    /// Returns the page that follows the image `marker`, or the first page.
    pub(super) fn find_page(&self, view: &View, marker: Option<&Image>) -> Result<SearchPage> {
        match self {
            Self::Filtered(filters) => list_newest_images(view, filters, marker, PAGE_IMAGES),
            Self::NamePrefix(prefix) => search_by_name_prefix(view, prefix, marker),
        }
    }
}

fn search_by_name_prefix(view: &View, prefix: &str, marker: Option<&Image>) -> Result<SearchPage> {
    let from = marker.and_then(|marker| marker.attributes.name.as_deref());
    let mut page = SearchPage::default();
    let mut bytes = 0;
    // The marker's name may have no further images, and one more name shows that there is a next page.
    for name in view.names_with_prefix(prefix, from.unwrap_or_default(), PAGE_IMAGES + 2)? {
        let remaining = PAGE_IMAGES - page.images.len();
        page.has_more |= remaining == 0 || bytes >= MAX_PAGE_BYTES;
        if page.has_more {
            break;
        }
        let marker = marker.filter(|_| from == Some(name.as_str()));
        let named = list_newest_images(
            view,
            &[Filter::Text(TextColumn::Name, vec![name])],
            marker,
            remaining,
        )?;
        bytes += named.images.iter().map(|it| it.weight()).sum::<usize>();
        page.images.extend(named.images);
        page.has_more = named.has_more;
    }
    Ok(page)
}

/// Returns up to `limit` images, newest first. It merges the listings of hidden images and of the others.
fn list_newest_images(
    view: &View,
    filters: &[Filter],
    marker: Option<&Image>,
    limit: usize,
) -> Result<SearchPage> {
    let mut page = SearchPage::default();
    let mut lowest_row = 0_u32;
    for hidden in [false, true] {
        let query = ListQuery {
            scope: Scope::Admin { project: None },
            visibility: VisibilityFilter::All,
            member: MemberFilter::All,
            hidden,
            filters: filters.to_vec(),
            sort: vec![(SortKey::CreatedAt, Direction::Descending)],
            marker: marker.map(|marker| marker.id),
            limit: limit + 1,
            weight: MAX_PAGE_BYTES,
        };
        let images = view.list(&query)?;
        // Below the end of a full listing, the merged page would have gaps.
        if let Some(last) = images.last().filter(|_| query.is_full(&images)) {
            (page.has_more, lowest_row) = (true, lowest_row.max(last.row));
        }
        page.images.extend(images);
    }
    page.images.retain(|image| image.row >= lowest_row);
    page.images.sort_by_key(|image| Reverse(image.row));
    page.has_more |= page.images.len() > limit;
    page.images.truncate(limit);
    Ok(page)
}
