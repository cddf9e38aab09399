//! Follows the pages of Keystone's lists.

use serde_json::Value;

/// The path of the first page of projects. Without a `limit`, Keystone cuts that list and links to no further page.
pub const PROJECTS: &str = "/projects?limit=1000";

/// The most pages that are read of one list.
const MAX_PAGES: usize = 1000;

/// A list that is being read. Request [`Self::next_path`] and [`Self::add`] the response until there is no next path.
#[derive(Debug)]
pub struct Pages {
    next_path: Option<String>,
    count: usize,
    joined: Value,
}

impl Pages {
    /// Begins at `path`, which is relative to Keystone's URL.
    pub fn new(path: &str) -> Self {
        Self {
            next_path: Some(path.to_owned()),
            count: 0,
            joined: Value::Null,
        }
    }

    /// Returns the path of the page that is still missing, if there is one.
    pub fn next_path(&self) -> Option<&str> {
        self.next_path.as_deref()
    }

    /// Adds the body of the response for [`Self::next_path`].
    pub fn add(&mut self, mut page: Value) {
        let Some(path) = self.next_path.take() else {
            return;
        };
        // The link has Keystone's public address, which may be out of reach and must not get the token. Use only its
        // query.
        let resource = path.split('?').next().unwrap_or_default();
        let link = page["links"]["next"].as_str().unwrap_or_default();
        let next = link
            .split_once('?')
            .map(|(_, query)| format!("{resource}?{query}"));
        // For a list that has no pages, Keystone ignores the marker, and repeats its response with the same link.
        if self.count > 0 && next.as_ref() == Some(&path) {
            return;
        }
        self.count += 1;
        self.next_path = if self.count < MAX_PAGES { next } else { None };

        let Some(joined) = self.joined.as_object_mut() else {
            self.joined = page;
            return;
        };
        for (name, value) in joined {
            if let Some(entries) = value.as_array_mut()
                && let Some(more) = page.get_mut(name).and_then(Value::as_array_mut)
            {
                entries.append(more);
            }
        }
    }

    /// Returns the first page, with the entries of all pages.
    pub fn into_body(self) -> Value {
        self.joined
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn page(id: u32, marker: Option<u32>) -> Value {
        let next = marker.map(|marker| format!("https://public/v3/limits?marker={marker}"));
        json!({"limits": [id], "links": {"next": next}})
    }

    #[test]
    fn pages_are_joined_without_leaving_the_server() {
        let mut pages = Pages::new("/limits");
        pages.add(page(1, Some(1)));
        assert_eq!(pages.next_path(), Some("/limits?marker=1"));
        pages.add(page(2, None));
        assert_eq!(pages.next_path(), None);
        assert_eq!(pages.into_body()["limits"], json!([1, 2]));
    }

    #[test]
    fn repeated_page_ends_the_list() {
        let mut pages = Pages::new("/limits");
        pages.add(page(1, Some(1)));
        pages.add(page(1, Some(1)));
        assert_eq!(pages.next_path(), None);
        assert_eq!(pages.into_body()["limits"], json!([1]));
    }
}
