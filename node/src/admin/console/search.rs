//! Finds one page of the images of all projects, including hidden ones.
//!
//! No index finds a part of a name, so the search reads the index of whole names. If few names match, they become an
//! ordinary filter. Otherwise, and to find missing copies, it examines the images in the requested order until the page
//! is full. Both scans have a time limit, so a page may be short or empty although more pages follow.

use std::{
    cmp::Ordering,
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::{ImageId, values::parse_duration};
use glimpse_data::usage::{last_use::Coverage, listing::UseQuery, use_order::place_in_use_order};
use glimpse_derived::usage::clones;
use glimpse_http::admin::console::parameter;
use glimpse_model::{
    collation::{fold_case_and_accents, folded_sort_key},
    image::{Image, Visibility},
    query::{
        Direction, Filter, ListQuery, MemberFilter, Scope, SortKey, TextColumn, VisibilityFilter,
    },
    status::Status,
};
use glimpse_protocol::list_query::parse_id_prefix;
use glimpse_registry::{Result, View};
use glimpse_workers::replicator::CopyCounter;
use http::Uri;

use crate::app::App;

const PAGE_IMAGES: usize = 50;

/// A page ends early once its records, which may have large properties, take this many bytes.
const MAX_PAGE_BYTES: usize = 8 << 20;

const MAX_TEXT_CHARACTERS: usize = 255;

/// Maximum number of matching names, and of matching IDs, that become a filter.
const MAX_FILTER_NAMES: usize = 1000;

/// A shorter text is not taken for the start of an ID, because parts of names such as `deb` would match many.
const MIN_ID_PREFIX_CHARACTERS: usize = 4;

/// The time limit of each of the two scans.
const MAX_SCAN_TIME: Duration = Duration::from_secs(2);

/// The reason why the parameters of a search are invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum SearchError {
    #[error("a search has at most {} characters", MAX_TEXT_CHARACTERS)]
    TooLong,
    #[error("the parameter {0} has an invalid value")]
    Invalid(&'static str),
}

/// What the operator is looking for.
pub(super) struct Search {
    pub(super) query: ListQuery,
    pub(super) usage: UseQuery,
    /// The folded text that a name must contain, or an empty string.
    name_part: String,
    /// The images that match whatever their names are, because the text is the start of their IDs.
    ids: Vec<ImageId>,
    only_short_of_copies: bool,
    hidden: Option<bool>,
}

#[derive(Default)]
pub(super) struct SearchPage {
    pub(super) images: Vec<Arc<Image>>,
    /// The marker of the next page, unless the search has reached its end.
    pub(super) next: Option<ImageId>,
    /// The number of matches on all pages, if the indexes can tell it.
    pub(super) total: Option<u64>,
}

/// Parses a query parameter. An empty one counts as absent.
fn parse_optional_query_parameter<T>(
    uri: &Uri,
    name: &'static str,
    parse: impl FnOnce(&str) -> Option<T>,
) -> Result<Option<T>, SearchError> {
    let text = parameter(uri, name).filter(|text| !text.is_empty());
    text.map(|text| parse(&text).ok_or(SearchError::Invalid(name)))
        .transpose()
}

impl Search {
    /// Interprets the fields of the search form. `projects` has the names of projects, by ID.
    pub(super) fn parse(
        uri: &Uri,
        projects: &BTreeMap<String, String>,
    ) -> Result<Self, SearchError> {
        let text = parameter(uri, "q").unwrap_or_default();
        if text.chars().count() > MAX_TEXT_CHARACTERS {
            return Err(SearchError::TooLong);
        }

        let status_filter =
            |text: &str| Status::parse(text).map(|status| Filter::Status(vec![status]));
        let mut filters = Vec::from_iter(parse_optional_query_parameter(
            uri,
            "status",
            status_filter,
        )?);
        let mut name_part = String::new();
        match parameter(uri, "by").as_deref().unwrap_or("name") {
            "name" | "owner" | "tag" | "status" if text.is_empty() => {}
            "name" => name_part = fold_case_and_accents(&text),
            "owner" => {
                // Projects in different domains can have the same name. An ID always means only its own project.
                let mut owners = vec![text.clone()];
                if !projects.contains_key(&text) {
                    let named = projects.iter().filter(|(_, name)| **name == text);
                    owners.extend(named.map(|(id, _)| id.clone()).take(MAX_FILTER_NAMES));
                }
                filters.push(Filter::Text(TextColumn::Owner, owners));
            }
            "tag" => filters.push(Filter::Tag(text)),
            "status" => {
                filters.push(status_filter(&text.to_lowercase()).unwrap_or(Filter::Nothing))
            }
            _ => return Err(SearchError::Invalid("by")),
        }

        let sort = parameter(uri, "sort").unwrap_or_else(|| "-created".to_owned());
        let (column, direction) = match sort.strip_prefix('-') {
            Some(column) => (column, Direction::Descending),
            None => (sort.as_str(), Direction::Ascending),
        };
        let key = match column {
            "created" | "use" => SortKey::CreatedAt,
            "name" => SortKey::FoldedName,
            "size" => SortKey::Size,
            _ => return Err(SearchError::Invalid("sort")),
        };

        let visibility = parse_optional_query_parameter(uri, "visibility", Visibility::parse)?;
        let short =
            parse_optional_query_parameter(uri, "copies", |text| (text == "short").then_some(()))?;

        Ok(Self {
            query: ListQuery {
                scope: Scope::Admin { project: None },
                visibility: visibility.map_or(VisibilityFilter::All, VisibilityFilter::Only),
                member: MemberFilter::All,
                hidden: false,
                filters,
                sort: vec![(key, direction), (SortKey::CreatedAt, direction)],
                marker: parse_optional_query_parameter(uri, "marker", |text| {
                    text.parse::<ImageId>().ok()
                })?,
                limit: PAGE_IMAGES + 1,
                weight: MAX_PAGE_BYTES,
            },
            usage: UseQuery {
                unused_for: parse_optional_query_parameter(uri, "unused_for", |text| {
                    parse_duration(text).ok()
                })?,
                order: (column == "use").then_some(direction),
                // `find_next_image_page` applies this filter, so that one time limit covers both listings.
                short_of_copies: false,
            },
            name_part,
            ids: Vec::new(),
            only_short_of_copies: short.is_some(),
            hidden: parse_optional_query_parameter(uri, "hidden", |text| {
                text.parse::<bool>().ok()
            })?,
        })
    }

    /// Returns the page that follows the query's marker, or the first page. Blocks.
    pub(super) fn find_next_image_page(
        mut self,
        app: &App,
        view: &View,
        coverage: &Coverage,
        counter: &CopyCounter,
    ) -> Result<SearchPage> {
        let is_text_indexed = self.name_part.is_empty() || self.add_text_filter(view)?;
        let mut page = SearchPage::default();
        if is_text_indexed && !self.only_short_of_copies && self.usage.unused_for.is_none() {
            let mut total = 0;
            for query in self.listings() {
                total += view.count(&query)?;
            }
            page.total = Some(total);
        }

        let started = Instant::now();
        let mut bytes = 0;
        loop {
            let mut batch = self.list_next_image_batch(app, view, coverage)?;
            batch
                .images
                .retain(|image| self.matches_unindexed_filters(image, counter));
            if self.usage.unused_for.is_some() {
                clones::retain_without_clones(app, &mut batch.images);
            }
            for image in batch.images {
                if page.images.len() == PAGE_IMAGES || bytes >= MAX_PAGE_BYTES {
                    page.next = page.images.last().map(|last| last.id);
                    return Ok(page);
                }
                bytes += image.weight();
                page.images.push(image);
            }
            page.next = batch.next;
            if page.next.is_none() || started.elapsed() > MAX_SCAN_TIME {
                return Ok(page);
            }
            self.query.marker = page.next;
        }
    }

    /// Narrows the query down to the matches of the text, as far as the indexes can. Returns true if it now selects
    /// exactly those.
    fn add_text_filter(&mut self, view: &View) -> Result<bool> {
        let names = find_names_containing(view, &self.name_part)?;
        let by_id = self.find_by_id_prefix(view)?;
        self.ids = Vec::from_iter(by_id.iter().map(|image| image.id));

        let filters = &mut self.query.filters;
        let Some(mut names) = names else {
            // An image must be found by its whole ID even if the names are too many to search.
            if !by_id.is_empty() && self.name_part.parse::<ImageId>().is_ok() {
                filters.push(Filter::Id(self.ids.clone()));
                return Ok(true);
            }
            return Ok(false);
        };
        if names.is_empty() {
            filters.push(Filter::Id(self.ids.clone()));
            return Ok(true);
        }

        // Filters cannot be alternatives, so the matches by ID are selected by their names too.
        for image in &by_id {
            let Some(name) = &image.attributes.name else {
                return Ok(false);
            };
            names.push(name.clone());
        }
        filters.push(Filter::Text(TextColumn::Name, names));
        Ok(by_id.is_empty())
    }

    fn find_by_id_prefix(&self, view: &View) -> Result<Vec<Arc<Image>>> {
        let mut found = Vec::new();
        if self.name_part.len() < MIN_ID_PREFIX_CHARACTERS {
            return Ok(found);
        }
        for query in self.listings() {
            found.extend(view.list(&ListQuery {
                filters: vec![parse_id_prefix(self.name_part.as_bytes())],
                sort: Vec::new(),
                marker: None,
                limit: MAX_FILTER_NAMES,
                ..query
            })?);
        }
        Ok(found)
    }

    /// Checks the conditions that the registry has no index for.
    fn matches_unindexed_filters(&self, image: &Image, counter: &CopyCounter) -> bool {
        let name = image.attributes.name.as_deref().unwrap_or_default();
        let copies = self.only_short_of_copies.then(|| counter.count(image));
        (self.ids.contains(&image.id) || fold_case_and_accents(name).contains(&self.name_part))
            && copies.is_none_or(|copies| copies.short || copies.lost)
    }

    /// Returns the query for hidden images, that for the others, or both. The registry lists them separately.
    fn listings(&self) -> Vec<ListQuery> {
        let wanted = self.hidden.map_or(vec![false, true], |hidden| vec![hidden]);
        Vec::from_iter(wanted.into_iter().map(|hidden| ListQuery {
            hidden,
            ..self.query.clone()
        }))
    }

    /// Returns the next images of the query. It merges the listings of hidden images and of the others.
    fn list_next_image_batch(
        &self,
        app: &App,
        view: &View,
        coverage: &Coverage,
    ) -> Result<SearchPage> {
        let mut merged = Vec::new();
        let mut ends = Vec::new();
        for query in self.listings() {
            let images = self.usage.list(app, view, &query, coverage)?.images;
            if query.is_full(&images) {
                ends.extend(images.last().map(|last| last.id));
            }
            // Read each time of use once, because a download may change it during the sort.
            merged.extend(images.into_iter().map(|image| {
                let place = place_in_use_order(&app.data.last_use, &image);
                (self.usage.order.and(Some(place)), image)
            }));
        }

        let (key, direction) = self.query.sort[0];
        merged.sort_by(|a, b| {
            a.0.cmp(&b.0)
                .then_with(|| compare_images_by_sort_key(key, &a.1, &b.1))
        });
        if direction == Direction::Descending {
            merged.reverse();
        }

        let mut batch = SearchPage::default();
        for (_, image) in merged {
            batch.next = ends.contains(&image.id).then_some(image.id);
            batch.images.push(image);
            // After the end of a full listing, the merged one would have gaps.
            if batch.next.is_some() {
                break;
            }
        }
        Ok(batch)
    }
}

fn compare_images_by_sort_key(key: SortKey, a: &Image, b: &Image) -> Ordering {
    if key == SortKey::FoldedName {
        let [first, second] = [a, b].map(|image| folded_sort_key(image.attributes.name.as_deref()));
        (first, a.row).cmp(&(second, b.row))
    } else if key == SortKey::Size {
        (a.size, a.row).cmp(&(b.size, b.row))
    } else {
        a.row.cmp(&b.row)
    }
}

/// Returns the names that contain `part`, or `None` if they are too many or take too long to find.
fn find_names_containing(view: &View, part: &str) -> Result<Option<Vec<String>>> {
    let started = Instant::now();
    let mut names: Vec<String> = Vec::new();
    let is_complete = view.visit_image_names(|name| {
        if fold_case_and_accents(&name).contains(part) && names.last() != Some(&name) {
            names.push(name);
        }
        names.len() <= MAX_FILTER_NAMES && started.elapsed() <= MAX_SCAN_TIME
    })?;
    Ok(is_complete.then_some(names))
}
