//! Filtering, sorting and pagination for metadefs lists. A pagination marker is an item's name. No index is needed,
//! because the number of definitions is limited and small.

use std::{cmp::Ordering, collections::BTreeSet};

use glimpse_base::Timestamp;
use glimpse_config::Limits;
use glimpse_model::metadef::{Definition, Kind, Namespace};
use glimpse_protocol::list_query::{BadQuery, decode, parse_limit};
use glimpse_registry::View;

use crate::{ApiError, ApiResult, responses::pagination_link};

/// The value of a sort key. All items of one list, across all its pages, use the same variant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SortValue {
    /// Null sorts before any text.
    Text(Option<String>),
    Flag(bool),
    Time(Timestamp),
}

/// An item that can be sorted and paginated.
pub(super) trait ListItem {
    /// Returns the item's value for a sort key, or `None` if the key is unknown.
    fn sort_value(&self, key: &str) -> Option<SortValue>;
    /// Returns the item's creation time and position, which are unique within a list and break ties.
    fn creation_order(&self) -> (Timestamp, u32);
}

impl ListItem for Namespace {
    fn sort_value(&self, key: &str) -> Option<SortValue> {
        let attributes = &self.attributes;
        Some(match key {
            "namespace" => SortValue::Text(Some(attributes.name.clone())),
            "display_name" => SortValue::Text(attributes.display_name.clone()),
            "description" => SortValue::Text(attributes.description.clone()),
            "owner" => SortValue::Text(attributes.owner.clone()),
            "visibility" => SortValue::Text(Some(attributes.visibility().to_owned())),
            "protected" => SortValue::Flag(attributes.protected),
            "created_at" | "id" => SortValue::Time(self.created_at),
            "updated_at" => SortValue::Time(self.updated_at),
            _ => return None,
        })
    }

    fn creation_order(&self) -> (Timestamp, u32) {
        (self.created_at, 0)
    }
}

impl ListItem for Definition {
    fn sort_value(&self, key: &str) -> Option<SortValue> {
        Some(match key {
            "name" => SortValue::Text(Some(self.name.clone())),
            "created_at" | "id" => SortValue::Time(self.created_at),
            "updated_at" => SortValue::Time(self.updated_at),
            _ => return None,
        })
    }

    fn creation_order(&self) -> (Timestamp, u32) {
        (self.created_at, self.position)
    }
}

const NAMESPACE_SORT_KEYS: [&str; 9] = [
    "namespace",
    "display_name",
    "description",
    "owner",
    "visibility",
    "protected",
    "created_at",
    "updated_at",
    "id",
];

const TAG_SORT_KEYS: [&str; 4] = ["name", "created_at", "updated_at", "id"];

/// The query parameters for which only the first occurrence counts if they are repeated.
const SINGLE_VALUE_PARAMETERS: [&str; 4] = ["marker", "limit", "sort_key", "sort_dir"];

/// A parsed metadefs list request.
pub(super) struct Listing {
    /// The name of the last item on the previous page.
    pub(super) marker: Option<String>,
    /// Maximum number of items on the page.
    pub(super) limit: usize,
    key: String,
    descending: bool,
    visibility: Option<String>,
    resource_types: Option<BTreeSet<String>>,
    /// All parameters except the marker, in their original order, for building pagination links.
    parameters: Vec<(String, String)>,
}

impl Listing {
    /// Parses the query string of `GET /v2/metadefs/namespaces`, or fails with 400.
    pub(super) fn parse_namespace_query(query: &str, limits: &Limits) -> ApiResult<Self> {
        let listing = Self::parse(query, &NAMESPACE_SORT_KEYS, &["public", "private"])?;
        let limit = match listing.limit {
            usize::MAX => limits.limit_param_default,
            limit => limit,
        };
        Ok(Self {
            limit: limit.min(limits.api_limit_max),
            ..listing
        })
    }

    /// Parses the query string of `GET .../tags`, or fails with 400. Without a `limit`, all tags are returned.
    pub(super) fn parse_tag_query(query: &str) -> ApiResult<Self> {
        Self::parse(query, &TAG_SORT_KEYS, &["public", "private", "shared"])
    }

    fn parse(query: &str, keys: &[&str], visibilities: &[&str]) -> ApiResult<Self> {
        let mut parameters = decode(query)?;
        let mut listing = Self {
            marker: None,
            limit: usize::MAX,
            key: "created_at".to_owned(),
            descending: true,
            visibility: None,
            resource_types: None,
            parameters: Vec::new(),
        };

        let mut seen = BTreeSet::new();
        for (name, value) in &parameters {
            // The first occurrence wins, as in Glance.
            if SINGLE_VALUE_PARAMETERS.contains(&name.as_str()) && !seen.insert(name) {
                continue;
            }

            match name.as_str() {
                "marker" => listing.marker = Some(value.clone()).filter(|name| !name.is_empty()),
                "limit" => listing.limit = parse_limit(value)?,
                "sort_key" => {
                    if !keys.contains(&value.as_str()) {
                        return Err(ApiError::bad_request(format!(
                            "Invalid sort key: {value}. It must be one of the following: {}.",
                            keys.join(", ")
                        )));
                    }
                    value.clone_into(&mut listing.key);
                }
                "sort_dir" => {
                    listing.descending = match value.as_str() {
                        "asc" => false,
                        "desc" => true,
                        other => return Err(BadQuery::SortDir(other.to_owned()).into()),
                    };
                }
                "visibility" => {
                    if !value.is_empty() && !visibilities.contains(&value.as_str()) {
                        return Err(ApiError::bad_request(format!(
                            "Invalid visibility value: {value}"
                        )));
                    }
                    listing.visibility = Some(value.clone());
                }
                "resource_types" => {
                    listing.resource_types = Some(value.split(',').map(str::to_owned).collect());
                }
                _ => {}
            }
        }

        parameters.retain(|(name, _)| name != "marker");
        listing.parameters = parameters;
        Ok(listing)
    }

    /// Keeps only the namespaces that match the filters.
    pub(super) fn filter_namespaces(
        &self,
        view: &View,
        found: &mut Vec<Namespace>,
    ) -> ApiResult<()> {
        if let Some(visibility) = &self.visibility {
            found.retain(|namespace| namespace.attributes.visibility() == visibility);
        }
        if let Some(types) = &self.resource_types {
            let mut kept = Vec::new();
            for namespace in found.drain(..) {
                // Read the namespace's own types, so that the cost does not grow with the length of the filter.
                let associations = view.definitions(namespace.id, Kind::ResourceType)?;
                if associations
                    .iter()
                    .any(|association| types.contains(&association.name))
                {
                    kept.push(namespace);
                }
            }
            *found = kept;
        }
        Ok(())
    }

    /// Sorts `found` and reduces it to the page after `marker`.
    pub(super) fn sort_and_paginate<T: ListItem>(&self, found: &mut Vec<T>, marker: Option<&T>) {
        if let Some(marker) = marker {
            found.retain(|one| self.compare_items(one, marker).is_gt());
        }
        found.sort_by(|a, b| self.compare_items(a, b));
        found.truncate(self.limit);
    }

    fn compare_items<T: ListItem>(&self, a: &T, b: &T) -> Ordering {
        let ascending = (a.sort_value(&self.key), a.creation_order())
            .cmp(&(b.sort_value(&self.key), b.creation_order()));
        if self.descending {
            ascending.reverse()
        } else {
            ascending
        }
    }

    /// Builds the link to the first page, or to the page after `marker`.
    pub(super) fn link_to_page(&self, path: &str, marker: Option<&str>) -> String {
        pagination_link(path, &self.parameters, marker.map(str::to_owned))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_links_keep_parameters_except_marker() {
        let limits = Limits::default();
        let query = "limit=2&foo=b%C3%A9+r&marker=x&resource_types=A::B,C&foo=2";
        let listing = Listing::parse_namespace_query(query, &limits).unwrap();
        let first = "/p?limit=2&foo=b%C3%A9+r&resource_types=A%3A%3AB%2CC&foo=2";
        assert_eq!(listing.link_to_page("/p", None), first);
        assert_eq!(
            listing.link_to_page("/p", Some("a/b")),
            format!("{first}&marker=a%2Fb")
        );
        let plain = Listing::parse_namespace_query("", &limits).unwrap();
        assert_eq!(plain.link_to_page("/p", None), "/p");
        assert_eq!(plain.limit, limits.limit_param_default);
        let twice =
            Listing::parse_namespace_query("marker=a&marker=b&limit=1&limit=x", &limits).unwrap();
        assert_eq!((twice.marker.as_deref(), twice.limit), (Some("a"), 1));
    }

    #[test]
    fn metadef_list_parameters_are_validated() {
        let limits = Limits::default();
        let of = |query: &str| Listing::parse_namespace_query(query, &limits);
        assert_eq!(of("limit=100000").unwrap().limit, limits.api_limit_max);
        assert_eq!(of("limit=0").unwrap().limit, 0);
        for bad in [
            "limit=abc",
            "limit=",
            "limit=-1",
            "sort_key=x",
            "sort_dir=x",
            "visibility=shared",
        ] {
            assert_eq!(of(bad).map(|_| ()).unwrap_err().status, 400, "{bad}");
        }
        assert!(Listing::parse_tag_query("visibility=shared&sort_key=name").is_ok());
        assert!(Listing::parse_tag_query("sort_key=namespace").is_err());
    }
}
