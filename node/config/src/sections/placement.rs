//! `[[placement]]`: rules for how many copies of an image are kept, and where.

use std::{collections::BTreeMap, time::Duration};

use glimpse_base::{Timestamp, values};
use glimpse_model::image::Image;

/// Marks a `project` as an ID although it looks like a name. Some clouds have other IDs than Keystone generates.
pub(crate) const PROJECT_ID_PREFIX: &str = "id:";

glimpse_base::section! {
    /// One `[[placement]]` entry of the configuration.
    #[derive(PartialEq, Eq)]
    #[serde(deny_unknown_fields)]
    pub struct Placement {
        /// Required owner, as a project ID. Empty matches any. An ID that is no UUID needs the prefix `id:`.
        pub project: String;
        /// Required property values.
        pub properties: BTreeMap<String, String>;
        /// Required visibility: "public", "community", "shared" or "private". Empty matches any.
        pub visibility: String => common;
        /// Minimum image size.
        pub min_size: u64 = 0, with "values::size";
        /// Maximum image size. 0 means unlimited.
        pub max_size: u64 = 0, with "values::size";
        /// Minimum time since creation.
        pub min_age: Duration = Duration::ZERO, with "values::duration_or_zero";
        /// Maximum time since creation. "0s" means unlimited.
        pub max_age: Duration = Duration::ZERO, with "values::duration_or_zero";
        /// Store that must hold the matching images.
        pub store: String => common, example("local");
        /// Nodes that must hold a copy, for a per-node file store. 0 keeps the number in `cluster.copies`.
        pub copies: usize = 0 => common;
        /// Nodes that may hold copies, by `node.name`. Empty means all.
        pub nodes: Vec<String>;
        /// `[[sites]]` that must hold the matching images. Makes `store` optional.
        pub sites: Vec<String> => common;
    }
}

impl Placement {
    /// Returns true if the rule applies to the image at time `now`.
    pub fn selects(&self, image: &Image, now: Timestamp) -> bool {
        let (attributes, size) = (&image.attributes, image.size.unwrap_or(0));
        let age = now.since(image.created_at);
        let has = |(name, value): (&String, &String)| {
            let found = attributes.properties.get(name);
            found.is_some_and(|found| found.as_ref() == Some(value))
        };
        let project = self.project.strip_prefix(PROJECT_ID_PREFIX);
        let project = project.unwrap_or(&self.project);
        (self.project.is_empty() || attributes.owner.as_deref() == Some(project))
            && (self.visibility.is_empty() || attributes.visibility.as_str() == self.visibility)
            && self.properties.iter().all(has)
            && (size >= self.min_size && (self.max_size == 0 || size <= self.max_size))
            && (age >= self.min_age && (self.max_age.is_zero() || age <= self.max_age))
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use glimpse_base::clock::SystemClock;
    use glimpse_model::image::{Attributes, Visibility};
    use glimpse_registry::{Registry, testing};

    use super::*;

    #[tokio::test]
    async fn placement_rule_requires_all_conditions() {
        let dir = tempfile::tempdir().unwrap();
        let config =
            testing::single_node_config(dir.path().join("registry"), Duration::from_secs(300), 1);
        let registry = &Registry::open(config, Arc::new(SystemClock::default())).unwrap();
        let attributes = Attributes {
            owner: Some("p".to_owned()),
            visibility: Visibility::Private,
            ..testing::attributes()
        };
        let created = registry.create_image(testing::image_id(1), attributes);
        let mut image = created.await.unwrap();
        image.size = Some(2048);
        let properties = &mut image.attributes.properties;
        properties.insert("tier".to_owned(), Some("gold".to_owned()));
        let an_hour_later = Timestamp(image.created_at.0 + 3_600_000_000);
        for (rule, expected) in [
            ("", true),
            ("project = 'p'\nvisibility = 'private'", true),
            ("project = 'p'\nvisibility = 'public'", false),
            ("project = 'q'", false),
            ("project = 'id:p'", true),
            ("project = 'id:'", false),
            ("properties = { tier = 'gold' }", true),
            ("properties = { tier = 'gold', os = 'any' }", false),
            ("min_size = '2KiB'\nmax_size = '2KiB'", true),
            ("min_size = '3KiB'", false),
            ("max_size = '1KiB'", false),
            ("min_age = '1h'\nmax_age = '1h'", true),
            ("min_age = '2h'", false),
            ("max_age = '59m'", false),
        ] {
            let placement: Placement = toml::from_str(rule).unwrap();
            assert_eq!(placement.selects(&image, an_hour_later), expected, "{rule}");
        }
    }
}
