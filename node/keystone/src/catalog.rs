//! Finds endpoints in Keystone's service catalog. An entry with a missing or mistyped JSON field does not match.

use serde_json::Value;

/// The region that an endpoint must be in. The variant selects the JSON field to compare. An empty region matches any.
#[derive(Debug, Clone, Copy)]
pub enum Region<'a> {
    /// A region to compare with the endpoint's `region_id`, ignoring ASCII case.
    IdIgnoringCase(&'a str),
    /// A region to compare with the endpoint's `region_id`, or with its `region` if it has no `region_id`.
    IdOrName(&'a str),
    /// A region to compare with the endpoint's `region`, a field that the catalog of Identity API v2 also has.
    Name(&'a str),
}

impl Region<'_> {
    fn matches_endpoint(self, endpoint: &Value) -> bool {
        let (id, name) = (endpoint["region_id"].as_str(), endpoint["region"].as_str());
        match self {
            Self::IdIgnoringCase("") | Self::IdOrName("") | Self::Name("") => true,
            Self::IdIgnoringCase(region) => id.is_some_and(|id| id.eq_ignore_ascii_case(region)),
            Self::IdOrName(region) => id.or(name) == Some(region),
            Self::Name(region) => name == Some(region),
        }
    }
}

/// Selects the endpoints of one service in one region.
#[derive(Debug, Clone, Copy)]
pub struct EndpointFilter<'a> {
    /// The service's type, such as `image`.
    pub service_type: &'a str,
    /// The service's name, or `None` for any. A service without a name matches every name.
    pub service_name: Option<&'a str>,
    /// The endpoints' region.
    pub region: Region<'a>,
}

impl<'a> EndpointFilter<'a> {
    /// Returns the matching endpoints of all interfaces, in catalog order. `catalog` is the list of services.
    pub fn endpoints(self, catalog: &'a Value) -> impl Iterator<Item = &'a Value> {
        let items = |list: &'a Value| list.as_array().into_iter().flatten();
        items(catalog)
            .filter(move |service| service["type"] == self.service_type)
            .filter(move |service| {
                let names = self.service_name.zip(service["name"].as_str());
                names.is_none_or(|(wanted, name)| name.is_empty() || name == wanted)
            })
            .flat_map(move |service| items(&service["endpoints"]))
            .filter(move |endpoint| self.region.matches_endpoint(endpoint))
    }

    /// Returns the URL of the first matching endpoint with this interface.
    pub fn first_url(self, catalog: &'a Value, interface: &str) -> Option<&'a str> {
        let mut endpoints = self.endpoints(catalog);
        endpoints.find(|endpoint| endpoint["interface"] == interface)?["url"].as_str()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn public_url(service_name: Option<&str>, region: Region<'_>) -> Option<String> {
        let catalog = json!([
            {"type": "compute", "endpoints": [{"interface": "public", "url": "nova"}]},
            {"type": "image", "endpoints": null},
            {"type": "image", "name": "glance", "endpoints": [
                {"interface": "internal", "region_id": "north", "url": "internal"},
                {"interface": "public", "region_id": "north", "region": "old", "url": "first"},
                {"interface": "public", "region": "south", "url": "second"},
            ]},
            {"type": "image", "name": "", "endpoints": [{"interface": "public", "url": "unnamed"}]},
        ]);
        let filter = EndpointFilter {
            service_type: "image",
            service_name,
            region,
        };
        filter.first_url(&catalog, "public").map(str::to_owned)
    }

    #[test]
    fn catalog_region_matches_by_id_or_name() {
        for (region, expected) in [
            (Region::IdIgnoringCase(""), Some("first")),
            (Region::IdIgnoringCase("NORTH"), Some("first")),
            (Region::IdIgnoringCase("south"), None),
            (Region::IdOrName("north"), Some("first")),
            (Region::IdOrName("NORTH"), None),
            (Region::IdOrName("old"), None),
            (Region::IdOrName("south"), Some("second")),
            (Region::Name("old"), Some("first")),
            (Region::Name("north"), None),
        ] {
            assert_eq!(public_url(None, region).as_deref(), expected, "{region:?}");
        }
    }

    #[test]
    fn unnamed_catalog_service_matches_any_name_filter() {
        for (name, expected) in [("glance", "first"), ("other", "unnamed")] {
            assert_eq!(public_url(Some(name), Region::Name("")).unwrap(), expected);
        }
    }
}
