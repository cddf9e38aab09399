//! A ticket is a digest of all that decides here who may download an image: its record, its members and the policy.
//!
//! It comes with a download that was allowed, and gives no right but to hear when it is no longer the current one
//! (`events`). Its key is a note in the registry: so any node can tell, and none remembers who has which.

use blake3::{Hash, Hasher};
use glimpse_registry::{Registry, Result, View, image::ImageId};
use http::{HeaderMap, HeaderName, HeaderValue};

use super::Edges;
use crate::app::App;

/// `?1` in a request, and the ticket in its answer.
pub(crate) const HEADER: HeaderName = HeaderName::from_static("glimpse-ticket");

const KEY_NOTE: &str = "tickets/key";

/// Whether a download is to come with one.
pub(in crate::api) fn is_asked(app: &App, headers: &HeaderMap) -> bool {
    headers.get(HEADER).is_some_and(|value| value == "?1") && app.config.api.chunks
}

/// Makes the key if there is none. Downloads go without tickets while that fails.
pub(in crate::api) async fn prepare(registry: &Registry, edges: &Edges) {
    if registry.has_note(KEY_NOTE).unwrap_or(true) {
        return;
    }
    let make = async {
        let _turn = edges.making_key.lock().await;
        if registry.read().await?.note(KEY_NOTE)?.is_some() {
            return Ok(());
        }
        // Where two nodes do this at once, the tickets of the first are told to be old: no harm.
        let key = hex::encode(rand::random::<[u8; 32]>());
        registry.put_note(KEY_NOTE, Some(key)).await
    };
    let made = tokio::time::timeout(edges.config.patience, make).await;
    if !matches!(made, Ok(Ok(()))) {
        tracing::debug!(?made, "there is no key for tickets yet");
    }
}

/// The tickets of one moment.
pub(in crate::api) struct Issuer {
    view: View,
    policy: Hash,
    key: Option<Hash>,
}

impl Issuer {
    /// With the policy as it is now. Who authorizes afterwards cannot give the ticket of a newer one than it asked.
    pub(in crate::api) fn new(app: &App, view: View) -> Result<Self> {
        let key = view.note(KEY_NOTE)?;
        Ok(Self {
            key: key.and_then(|key| Hash::from_hex(key).ok()),
            policy: app.policy.rules().digest(),
            view,
        })
    }

    /// While this is the same, all tickets are.
    pub(super) fn moment(&self) -> (u64, Hash) {
        (self.view.applied_index(), self.policy)
    }

    /// `None`: there is no such image, or no key.
    pub(super) fn ticket(&self, id: ImageId) -> Result<Option<Hash>> {
        let Some((key, image)) = self.key.zip(self.view.image(id)?) else {
            return Ok(None);
        };
        let mut digest = Hasher::new_keyed(key.as_bytes());
        digest.update(self.policy.as_bytes()).update(&id.0);
        // A version comes again only after a backup was restored, and not at the same time.
        digest.update(&image.version.to_le_bytes());
        digest.update(&image.updated_at.0.to_le_bytes());
        for member in self.view.members(id)? {
            digest.update(&(member.member_id.len() as u64).to_le_bytes());
            digest.update(member.member_id.as_bytes());
        }
        Ok(Some(digest.finalize()))
    }

    /// The same as it stands in an answer.
    pub(in crate::api) fn header(self, id: ImageId) -> Result<Option<HeaderValue>> {
        let ticket = self.ticket(id)?;
        Ok(ticket.and_then(|ticket| HeaderValue::from_str(&ticket.to_hex()).ok()))
    }
}
