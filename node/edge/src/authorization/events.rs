//! Listens to a Glimpse upstream for changes to the images that have cached authorizations.
//!
//! An invalidation token (`Glimpse-Ticket`) identifies an image's state at the time of an authorization. The edge sends
//! its tokens, and the upstream reports each one that is or becomes outdated. No change is therefore missed between two
//! connections, and the request needs no credentials.

use std::{collections::HashMap, sync::Arc, time::Duration};

use glimpse_base::ImageId;
use glimpse_config::AuthMode;
use glimpse_protocol::tickets::MAX_TICKETS;
use serde_json::json;

use crate::{caller, data::EdgePlane, error::EdgeError, grants::Ticket, upstream};

/// How long new invalidation tokens are collected before the subscription is renewed.
const RESUBSCRIBE_DELAY: Duration = Duration::from_millis(200);

/// Maximum length of an event line in bytes.
const MAX_LINE_BYTES: usize = 64;

/// Subscribes to the upstream's invalidation events, for as long as the edge runs.
pub(crate) async fn listen_for_upstream_invalidations(plane: Arc<EdgePlane>) {
    loop {
        plane.upstream.wait_until_online().await;
        let tickets = plane
            .authorizations
            .table
            .lock()
            .newest_invalidation_tokens(MAX_TICKETS);
        if tickets.is_empty() {
            wait_for_invalidation_token_change(&plane).await;
        } else if let Err(cause) = apply_invalidation_events(&plane, &tickets).await {
            tracing::debug!(%cause, "no change events from the upstream; revocations can take up \
                                     to edge.authorization_ttl");
            upstream::sleep_health_interval(&plane.config.edge).await;
        }
    }
}

/// Waits until the set of invalidation tokens has changed, then briefly for further changes.
async fn wait_for_invalidation_token_change(plane: &EdgePlane) {
    plane.authorizations.tickets_changed.notified().await;
    tokio::time::sleep(RESUBSCRIBE_DELAY).await;
}

/// Records that the images which the upstream has not reported are unchanged. For new tokens, `edge.offline_grace`
/// therefore counts from the loss of the link, and not from an image's last download.
fn refresh_grants_of_unchanged_images(plane: &EdgePlane, tickets: &[(ImageId, Ticket)]) {
    if plane.config.auth.mode == AuthMode::Keystone {
        let interval = plane
            .config
            .edge
            .authorization_ttl
            .min(plane.max_authorization_age() / 2);
        let table = &plane.authorizations.table;
        for (id, ticket) in tickets {
            table.lock().confirm_unchanged(*id, ticket, interval);
        }
    }
}

/// Subscribes to the upstream's events for `tickets`, and invalidates the authorizations of each image that it reports.
/// Returns `RESUBSCRIBE_DELAY` after the edge's set of invalidation tokens changes, so that even with constant changes
/// the upstream has time to report the tokens that are already outdated.
async fn apply_invalidation_events(
    plane: &EdgePlane,
    tickets: &[(ImageId, Ticket)],
) -> Result<(), EdgeError> {
    let by_id: HashMap<_, _> = tickets
        .iter()
        .map(|(id, ticket)| (id.to_string(), ticket))
        .collect();
    let body = json!({ "tickets": by_id });
    let keys = plane.authorizations.subscriber_keys.all();
    let request = || caller::events_request(&keys, &body);
    let mut events = plane.upstream.request_ok(request).await?.into_body();

    let mut line = String::new();
    let mut has_reported = false;
    let mut outdated = std::pin::pin!(wait_for_invalidation_token_change(plane));
    loop {
        let piece = tokio::select! {
            piece = events.next_piece() => piece?,
            () = &mut outdated => return Ok(()),
        };
        let piece = match piece {
            Some(piece) => piece,
            // This is a normal end: the upstream closes the stream once it has reported all subscribed images as
            // changed.
            None if has_reported => return Ok(()),
            None => {
                return Err(EdgeError::InvalidResponse(
                    "the event stream ended unexpectedly",
                ));
            }
        };

        for byte in piece {
            if byte != b'\n' && line.len() < MAX_LINE_BYTES {
                line.push(byte.into());
                continue;
            }
            if line.is_empty() {
                refresh_grants_of_unchanged_images(plane, tickets);
                continue;
            }

            let current = |id| plane.authorizations.table.lock().invalidation_token(id);
            if let (Ok(id), Some(subscribed)) = (line.parse(), by_id.get(&line))
                // Ignore the event if the image was authorized again since the subscription and has a newer token.
                && current(id).as_ref() == Some(*subscribed)
            {
                plane.metrics.edge_invalidations.inc();
                plane.authorizations.invalidate_image(id);
                has_reported = true;
            }
            line.clear();
        }
    }
}
