//! What this cluster has at a site: an entry for each image, in notes of the registry.
//!
//! An entry whose image is gone is its tombstone. It stays until the site has confirmed the delete, however long that
//! takes and whatever else the registry has forgotten by then. A registry that is new, or restored, has no entries for
//! the images that it does not know, and so deletes none of them.

use std::collections::BTreeMap;

use glimpse_registry::{Registry, Result, View, image::ImageId};
use serde::{Deserialize, Serialize};

/// One image at the site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Entry {
    /// It was put there from here, or adopted. Others are only known to be there.
    pub(super) is_ours: bool,
    /// Of the data that it was given.
    pub(super) size: Option<u64>,
    pub(super) checksum: Option<String>,
    /// What the image was like here when the site last agreed; `None`: not yet.
    pub(super) agreed: Option<u64>,
}

/// The entries of the ids that end with one byte: a note is written as a whole, and is bounded.
type Page = BTreeMap<String, Entry>;

/// That of the site of this name.
#[derive(Clone, Copy)]
pub(super) struct Ledger<'a>(pub(super) &'a str);

impl Ledger<'_> {
    pub(super) fn all(self, view: &View) -> Result<BTreeMap<ImageId, Entry>> {
        let mut all = BTreeMap::new();
        for number in 0..=u8::MAX {
            let page = self.page(view, number)?.into_iter();
            all.extend(page.filter_map(|(id, entry)| Some((id.parse::<ImageId>().ok()?, entry))));
        }
        Ok(all)
    }

    pub(super) fn entry(self, view: &View, id: ImageId) -> Result<Option<Entry>> {
        let [.., number] = id.0;
        Ok(self.page(view, number)?.remove(&id.to_string()))
    }

    /// Replaces or removes one; nobody else may do so meanwhile.
    pub(super) async fn set(
        self,
        registry: &Registry,
        id: ImageId,
        entry: Option<Entry>,
    ) -> Result<()> {
        let [.., number] = id.0;
        let mut page = self.page(&registry.read().await?, number)?;
        let before = match entry.clone() {
            Some(entry) => page.insert(id.to_string(), entry),
            None => page.remove(&id.to_string()),
        };
        if before == entry {
            return Ok(());
        }
        let note = serde_json::to_string(&page)
            .ok()
            .filter(|_| !page.is_empty());
        registry.put_note(&self.key(number), note).await
    }

    /// What cannot be read is forgotten, which deletes nothing.
    fn page(self, view: &View, number: u8) -> Result<Page> {
        let note = view.note(&self.key(number))?;
        Ok(note
            .and_then(|note| serde_json::from_str(&note).ok())
            .unwrap_or_default())
    }

    fn key(self, number: u8) -> String {
        format!("sites/{}/{number:02x}", self.0)
    }
}
