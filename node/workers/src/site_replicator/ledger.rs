//! The ledger of this cluster's images at a remote site: one entry per image, stored in the registry's key-value
//! records.
//!
//! An entry whose image is gone serves as a tombstone. It stays until the site has confirmed the deletion, however long
//! that takes and whatever else the registry has purged by then. A new or restored registry has no entries for images
//! that it does not know, and so never deletes them.

use std::collections::BTreeMap;

use glimpse_base::ImageId;
use glimpse_registry::{Registry, Result, View, note::Note};
use serde::{Deserialize, Serialize};

use crate::records::SITE_LEDGERS;

/// The ledger entry for one image at the site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Entry {
    /// Whether this cluster created or adopted the image at the site. If not, it leaves the site's image alone.
    pub(super) is_ours: bool,
    /// The size of the data that was sent to the site.
    pub(super) size: Option<u64>,
    /// The checksum of the data that was sent to the site.
    pub(super) checksum: Option<String>,
    /// A hash of the image's local version and members when the site was last in sync, or `None` if it never was.
    pub(super) agreed: Option<u64>,
}

/// One page of the ledger: the entries whose image IDs end in the same byte. The ledger is split because a key-value
/// record is written as a whole and has a size limit.
pub(crate) type Page = BTreeMap<String, Entry>;

/// The registry's list of this cluster's images at the remote site with this name.
#[derive(Clone, Copy)]
pub(super) struct SiteLedger<'a>(pub(super) &'a str);

impl SiteLedger<'_> {
    pub(super) fn read_entries(self, view: &View) -> Result<BTreeMap<ImageId, Entry>> {
        let mut all = BTreeMap::new();
        for number in 0..=u8::MAX {
            let page = self.read_page(view, number)?.into_iter();
            all.extend(page.filter_map(|(id, entry)| Some((id.parse::<ImageId>().ok()?, entry))));
        }
        Ok(all)
    }

    pub(super) fn entry(self, view: &View, id: ImageId) -> Result<Option<Entry>> {
        let [.., number] = id.0;
        Ok(self.read_page(view, number)?.remove(&id.to_string()))
    }

    /// Replaces or removes an entry. The caller must prevent concurrent writes to the ledger.
    pub(super) async fn set(
        self,
        registry: &Registry,
        id: ImageId,
        entry: Option<Entry>,
    ) -> Result<()> {
        let [.., number] = id.0;
        let mut page = self.read_page(&registry.read().await?, number)?;
        let before = match entry.clone() {
            Some(entry) => page.insert(id.to_string(), entry),
            None => page.remove(&id.to_string()),
        };
        if before == entry {
            return Ok(());
        }
        if page.is_empty() {
            self.page_note(number).remove(registry).await
        } else {
            self.page_note(number).put(registry, &page).await
        }
    }

    /// Reads one page of the ledger. An unreadable page is treated as empty, which is safe because only images with a
    /// ledger entry are ever deleted at the site.
    fn read_page(self, view: &View, number: u8) -> Result<Page> {
        Ok(self.page_note(number).get(view)?.unwrap_or_default())
    }

    fn page_note(self, number: u8) -> Note<Page> {
        SITE_LEDGERS.note(format!("{}/{number:02x}", self.0))
    }
}
