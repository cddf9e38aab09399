//! Says which images an edge can serve without its upstream, to whom and until when. It describes the decisions of
//! `Authorizer::authorize_offline`.

use std::{collections::BTreeSet, time::Duration};

use glimpse_base::{Timestamp, timestamp};
use glimpse_http::admin::console::MAX_ROWS;
use glimpse_protocol::reports::edge::{OfflineAccess, OfflineImage, OfflineStatus};
use serde_json::Value;

use crate::{Edge, clock, data::Image, grants::Grant, inventory::Coverage};

/// The most projects that are named for one image.
const MAX_PROJECTS: usize = 3;

/// Returns what the edge can serve while it is offline, or could if it went offline now.
pub(crate) fn collect(edge: &Edge, known: &[Coverage]) -> OfflineStatus {
    let (mut complete, mut partial, mut until) = (0, 0, None);
    let mut images = Vec::new();
    for coverage in known {
        let access = list_access(edge, &coverage.image);
        if access.is_empty() && !coverage.is_cached() {
            continue;
        }

        // In a site, other edges may have the chunks that this one lacks.
        let has_data = coverage.cached_chunks > 0 || coverage.is_complete() || edge.peers.is_site();
        if has_data && let Some(last) = access.iter().map(|entry| entry.until).max() {
            complete += usize::from(coverage.is_complete());
            partial += usize::from(!coverage.is_complete());
            until = until.max(Some(last));
        }
        images.push(OfflineImage {
            id: coverage.image.id.to_string(),
            name: coverage.image.description().name,
            cached_chunks: coverage.cached_chunks,
            data_chunks: coverage.data_chunks,
            access,
        });
    }

    let image_count = images.len();
    images.sort_by_key(|image| {
        (
            image.access.is_empty(),
            image.cached_chunks < image.data_chunks,
        )
    });
    images.truncate(MAX_ROWS);
    OfflineStatus {
        summary: summarize(edge, complete, partial, until),
        complete_images: complete,
        partial_images: partial,
        until,
        images,
        image_count,
    }
}

fn summarize(edge: &Edge, complete: usize, partial: usize, until: Option<u64>) -> String {
    let Some(until) = until else {
        return "no image: every download gets 503, because no caller is authorized for any cached data".to_owned();
    };
    let parts = match partial {
        0 => String::new(),
        _ if edge.peers.is_site() => format!(" and what the site has cached of {partial} more"),
        _ => format!(" and the cached parts of {partial} more"),
    };
    let whole = plural(complete, "whole image");
    let until = timestamp::text(Timestamp(until.saturating_mul(1_000_000)));
    format!("{whole}{parts}, to authorized callers only, until {until} at the latest")
}

/// Returns who may download the image. The list is empty if nobody may.
pub(crate) fn list_access(edge: &Edge, image: &Image) -> Vec<OfflineAccess> {
    let grace = edge.max_authorization_age();
    let is_valid = |grant: &&Grant| grant.tag == image.tag && grant.is_valid(grace);

    let table = edge.authorizations.table.lock();
    let clients = Vec::from_iter(table.client_grants(image.id).filter(is_valid));
    let known = access_of_known_callers(&clients, grace);
    let latest = table.latest_image_grant(image.id).filter(is_valid).cloned();
    drop(table);

    let latest = if edge.authorizer.offline.is_some() {
        latest
    } else {
        None
    };
    let new = latest.and_then(|grant| access_of_new_tokens(&grant, grace));
    new.into_iter().chain(known).collect()
}

fn access_of_known_callers(grants: &[&Grant], grace: Duration) -> Option<OfflineAccess> {
    let newest = grants.iter().max_by_key(|grant| grant.requested_at)?;
    let mut callers = format!(
        "{} that requested it before",
        plural(grants.len(), "caller")
    );

    let projects = grants.iter().filter_map(|grant| grant.project.as_deref());
    let projects = BTreeSet::from_iter(projects.filter(|project| !project.is_empty()));
    if !projects.is_empty() {
        let named = Vec::from_iter(projects.iter().copied().take(MAX_PROJECTS)).join(", ");
        callers += &match projects.len() {
            1 => format!(", in project {named}"),
            all if all <= MAX_PROJECTS => format!(", in projects {named}"),
            all => format!(", in projects {named} and {} more", all - MAX_PROJECTS),
        };
    }

    let until = expiry(newest, grace);
    Some(OfflineAccess { callers, until })
}

/// Describes the tokens that `OfflineAuthorizer` accepts on the strength of the image's latest authorization.
fn access_of_new_tokens(latest: &Grant, grace: Duration) -> Option<OfflineAccess> {
    let record: Value = serde_json::from_slice(&latest.record).ok()?;
    if record["status"] != "active" {
        return None;
    }
    let tokens = match record["visibility"].as_str() {
        Some("public" | "community") => "any token".to_owned(),
        _ => format!("any token of project {}", record["owner"].as_str()?),
    };
    Some(OfflineAccess {
        callers: format!("{tokens} that the site's Keystone and the edge's policy accept"),
        until: expiry(latest, grace),
    })
}

/// Returns the end of an authorization in Unix seconds.
fn expiry(grant: &Grant, grace: Duration) -> u64 {
    let left = grace.saturating_sub(grant.requested_at.elapsed());
    let now = Duration::from_micros(clock::now().0);
    now.saturating_add(left).as_secs()
}

fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
