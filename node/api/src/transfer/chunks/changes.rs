//! `GET /v2/glimpse/v1/changes?follow=images`: tells an edge when to list the images again. The response has the line
//! `images` whenever an active image that the caller can see has changed, and otherwise empty lines as heartbeats.
//!
//! The lines are only hints, so the stream reads this node's own copy of the registry. It has its own permits, so that
//! it cannot displace the streams of `events`, which revoke authorizations.
//!
//! The response carries a subscriber key, so that a compute host's reports count for its project before any download.

use std::{sync::Arc, time::Duration};

use axum::body::Body;
use futures_util::{StreamExt as _, stream};
use glimpse_auth::{Context, policy::image::check_project};
use glimpse_base::Timestamp;
use glimpse_model::{query::Scope, status::Status};
use glimpse_protocol::tickets::SUBSCRIBER;
use glimpse_registry::View;
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, sleep},
};

use super::{
    events::{HEARTBEAT, line_stream_response, try_acquire_or_503},
    subscribers::issue_subscriber_key,
    tickets::ensure_ticket_signing_key,
};
use crate::{ApiError, ApiResult, authorize, concurrency, state::ApiState};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A stream ends after this time, so that its caller is authenticated again.
const LIFETIME: Duration = Duration::from_secs(600);
/// The most records that one check reads. More changes than this are reported to every caller.
const MAX_CHECKED_IMAGES: usize = 64;

pub(crate) async fn follow_changes(
    app: &Arc<ApiState>,
    context: &Context,
    query: &str,
) -> ApiResult {
    check_project(&app.policy, "get_images", context)?;
    if context.read_only {
        return Err(ApiError::forbidden(
            "Anonymous callers cannot follow changes.",
        ));
    }
    if query != "follow=images" {
        return Err(ApiError::bad_request("The query must be follow=images."));
    }

    Box::pin(ensure_ticket_signing_key(app)).await;
    let edges = &app.edges;
    let share = edges
        .project_change_streams
        .for_project(context.project_id.as_deref());
    let changes = Changes {
        _permits: [
            try_acquire_or_503(&share, "change streams")?,
            try_acquire_or_503(&edges.change_streams, "change streams")?,
        ],
        app: Arc::clone(app),
        scope: authorize::visibility_scope(context),
        seen: app.registry.read().await?.time(),
    };
    let project = context.project_id.as_deref().unwrap_or_default();
    let key = issue_subscriber_key(&app.registry.read_local(), project);

    let rest = stream::unfold(changes, |mut changes| async move {
        let line = changes.next_line().await?;
        Some((line.to_owned(), changes))
    });
    let lines = stream::iter(["\n".to_owned()])
        .chain(rest)
        .take_until(sleep(LIFETIME))
        .take_until(edges.stopping.clone().cancelled_owned());
    let mut response = line_stream_response(Body::from_stream(lines.map(Ok::<String, !>)));
    response
        .headers_mut()
        .extend(key.map(|key| (SUBSCRIBER, key)));
    Ok(response)
}

struct Changes {
    app: Arc<ApiState>,
    scope: Scope,
    /// The registry's time at the latest check.
    seen: Timestamp,
    _permits: [OwnedSemaphorePermit; 2],
}

impl Changes {
    /// Waits for a change or the next heartbeat. Returns `None` if the registry cannot be read.
    async fn next_line(&mut self) -> Option<&'static str> {
        let began = Instant::now();
        while began.elapsed() < HEARTBEAT {
            sleep(CHECK_INTERVAL).await;
            let view = self.app.registry.read_local();
            let since = std::mem::replace(&mut self.seen, view.time());
            if since == self.seen {
                continue;
            }
            let scope = self.scope.clone();
            let check = concurrency::run_blocking(move || has_changes(&view, &scope, since));
            if check.await.ok()?.ok()? {
                return Some("images\n");
            }
        }
        Some("\n")
    }
}

fn has_changes(view: &View, scope: &Scope, since: Timestamp) -> glimpse_registry::Result<bool> {
    let changed = view.changed_after(since, MAX_CHECKED_IMAGES)?;
    for image in &changed {
        if image.status == Status::Active && view.visible(image, scope)? {
            return Ok(true);
        }
    }
    Ok(changed.len() >= MAX_CHECKED_IMAGES)
}
