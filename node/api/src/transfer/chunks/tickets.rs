//! Tickets let an edge find out when a cached download authorization may have become invalid. A ticket is a keyed
//! digest of everything in Glimpse that decides who may download an image: its record, its members and the policy.
//!
//! A ticket is issued with an authorized download. It grants nothing except notification when it is no longer current
//! (see `events`). The key is stored in the registry, so any node can check a ticket and no node has to track the
//! tickets it issued.

use std::time::UNIX_EPOCH;

use blake3::{Hash, Hasher};
use glimpse_auth::Context;
use glimpse_base::ImageId;
use glimpse_data::records::table::TICKET_KEY;
use glimpse_protocol::{
    access::{self, Access},
    tickets::{HEADER, HIDES_PROPERTIES, PROJECT, SUBSCRIBER, boolean_header_value},
};
use glimpse_registry::{Result, View};
use http::{HeaderMap, HeaderName, HeaderValue};

use super::subscribers;
use crate::state::ApiState;

/// Returns whether the client requested a ticket and the chunk API is enabled.
pub(crate) fn is_ticket_requested(app: &ApiState, headers: &HeaderMap) -> bool {
    headers.get(HEADER).is_some_and(|value| value == "?1") && app.config.api.chunks
}

/// Returns the header that tells an edge whether all callers see the same properties. It needs no chunk API.
pub(crate) fn property_protection_header(
    app: &ApiState,
    headers: &HeaderMap,
) -> Option<(HeaderName, HeaderValue)> {
    headers.get(HEADER)?;
    let hides = app.policy.rules().hides_properties();
    Some((HIDES_PROPERTIES, boolean_header_value(hides)))
}

/// Returns the header that tells an edge whether the caller is an admin, who may learn what the edge has cached.
pub(crate) fn access_header(
    context: &Context,
    headers: &HeaderMap,
) -> Option<(HeaderName, HeaderValue)> {
    headers.get(HEADER)?;
    let access = Access {
        is_image_host: context.is_image_host,
        is_admin: context.is_admin && !context.read_only,
    };
    Some((access::HEADER, access.to_header_value()))
}

/// Creates the cluster's secret key for computing tickets, unless it exists. Downloads carry no ticket without it.
pub(crate) async fn ensure_ticket_signing_key(app: &ApiState) {
    let (registry, edges) = (&app.registry, &app.edges);
    if registry.has_note(TICKET_KEY.prefix()).unwrap_or(true) {
        return;
    }
    let make = async {
        let _guard = edges.ticket_key_lock.lock().await;
        let key = hex::encode(rand::random::<[u8; 32]>());
        registry
            .replace_note(TICKET_KEY.prefix(), None, Some(&key))
            .await
    };
    let made = tokio::time::timeout(edges.config.timeout, make).await;
    if !matches!(made, Ok(Ok(_))) {
        tracing::debug!(?made, "cannot create the key for invalidation tokens yet");
    }
}

/// Derives a key for `purpose` from the cluster's secret key. Returns `None` if that key does not exist yet or
/// cannot be read.
pub(super) fn derive_cluster_signing_key(view: &View, purpose: &'static str) -> Option<[u8; 32]> {
    let secret = view.note(TICKET_KEY.prefix()).ok()??;
    Some(blake3::derive_key(purpose, secret.as_bytes()))
}

/// Returns the wall-clock time in Unix seconds.
pub(crate) fn unix_seconds() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Computes tickets from one snapshot of the registry and the policy.
pub(crate) struct TicketIssuer {
    view: View,
    policy: Hash,
    key: Option<Hash>,
}

impl TicketIssuer {
    /// Captures the current policy. Call this before authorizing, so that a ticket never reflects a newer policy than
    /// the one used for authorization.
    pub(crate) fn new(app: &ApiState, view: View) -> Result<Self> {
        let key = view.note(TICKET_KEY.prefix())?;
        Ok(Self {
            key: key.and_then(|key| Hash::from_hex(key).ok()),
            policy: app.policy.rules().digest(),
            view,
        })
    }

    /// Identifies the registry state and policy that this issuer uses. While this value is unchanged, so are all
    /// tickets.
    pub(super) fn snapshot_id(&self) -> (u64, Hash) {
        (self.view.applied_index(), self.policy)
    }

    /// Computes an image's ticket, or returns `None` if the image or the key does not exist.
    pub(super) fn compute_image_ticket(&self, id: ImageId) -> Result<Option<Hash>> {
        let Some((key, image)) = self.key.zip(self.view.image(id)?) else {
            return Ok(None);
        };
        let mut digest = Hasher::new_keyed(key.as_bytes());
        digest.update(self.policy.as_bytes()).update(&id.0);
        // Hash the timestamp too, because a version number can recur after a backup is restored.
        digest.update(&image.version.to_le_bytes());
        digest.update(&image.updated_at.0.to_le_bytes());
        for member in self.view.members(id)? {
            digest.update(&(member.member_id.len() as u64).to_le_bytes());
            digest.update(member.member_id.as_bytes());
        }
        Ok(Some(digest.finalize()))
    }

    /// Returns the headers that an edge gets with an authorized download: the image's ticket, the caller's project
    /// and a subscriber key.
    pub(crate) fn build_edge_response_headers(
        self,
        app: &ApiState,
        context: &Context,
        id: ImageId,
    ) -> Result<HeaderMap> {
        let ticket = self.compute_image_ticket(id)?;
        let ticket = ticket.and_then(|ticket| HeaderValue::from_str(&ticket.to_hex()).ok());
        // Without authentication all callers are in one project, to which no limit per project applies.
        let has_projects = app.config.auth.enables_per_project_resource_limits();
        let project = context.project_id.as_deref().unwrap_or_default();
        let subscriber = subscribers::issue_subscriber_key(&self.view, project);
        let project = HeaderValue::from_bytes(project.as_bytes());
        let fields = [
            (HEADER, ticket),
            (PROJECT, if has_projects { project.ok() } else { None }),
            (
                SUBSCRIBER,
                if context.read_only { None } else { subscriber },
            ),
        ];
        let present = fields
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)));
        Ok(present.collect())
    }
}
