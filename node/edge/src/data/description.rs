//! What an edge's reports say about an image besides its data. Nothing that the edge serves depends on it.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Image;

/// The Image API's limit, which an upstream may not keep.
const MAX_NAME_CHARS: usize = 255;

/// What the edge last learned about an image from its upstream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Description {
    pub(crate) name: Option<String>,
    /// True for a public or community image, which every caller can see.
    pub(crate) is_visible_to_all: bool,
    /// True if the image was deleted, or is now hidden from its users. The upstream answers 404 in both cases.
    pub(crate) is_gone: bool,
}

impl Image {
    pub(crate) fn description(&self) -> Description {
        self.description.lock().clone()
    }

    /// Takes the description from a JSON record that came with an authorization.
    pub(crate) fn update_description(&self, record: &[u8]) {
        let record: Value = serde_json::from_slice(record).unwrap_or_default();
        let name = record["name"].as_str();
        self.set_description(Description {
            name: name.map(|name| name.chars().take(MAX_NAME_CHARS).collect()),
            is_visible_to_all: matches!(
                record["visibility"].as_str(),
                Some("public" | "community")
            ),
            is_gone: false,
        });
    }

    /// Takes the image out of the reports until it is authorized again. Its chunks stay, because a hold may need them.
    pub(crate) fn mark_gone(&self) {
        self.set_description(Description {
            is_gone: true,
            ..self.description()
        });
    }

    fn set_description(&self, new: Description) {
        if std::mem::replace(&mut *self.description.lock(), new.clone()) != new {
            self.mark_dirty();
        }
    }
}
