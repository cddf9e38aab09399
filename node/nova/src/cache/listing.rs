//! Keeps the catalog current. It reads only records: no manifest and no image data.
//!
//! A full listing counts only as a whole, so that a failure in the middle withdraws nothing. Between full listings, the
//! edge reads only the most recently changed records, which show new images but no deletions.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    io,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use backon::{BackoffBuilder as _, ExponentialBuilder};
use glimpse_base::ImageId;
use glimpse_config::{NovaConfig, nova_settings::NovaSettings};
use glimpse_edge::caller::Caller;
use glimpse_protocol::{access, tickets::boolean_header_value};
use http::Method;
use serde_json::Value;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until},
};

use super::{
    LOCALHOST, Nova, blocking,
    catalog::{Catalog, Selection, text_field},
    entry_index::EntryIndex,
    inventory,
    lazy::{hold::check_for_holds, qcow2_check},
    login_access,
    settings::Obstacles,
};

const PAGE_SIZE: usize = 200;
/// The size of the first page of changes, which is usually the only one.
const CHANGES_PAGE_SIZE: usize = 10;
/// Maximum size of a page. A node ends a page only after it has reached `limits.page_size`, and Glance has no limit.
const MAX_PAGE_BYTES: usize = 64 << 20;
/// Maximum number of pages for one visibility. Older images are left to Nova.
const MAX_PAGES: usize = 1000;
/// A full listing is repeated after one poll for every so many of its records.
const RECORDS_PER_POLL: usize = 1000;

const CHANGES_PATH: &str = "/v2/glimpse/v1/changes?follow=images";
/// The shortest time from one listing to the next that an event causes, and between two subscriptions.
const EVENT_PAUSE: Duration = Duration::from_secs(1);
/// The longest wait before the next subscription. Glance refuses every one.
const MAX_SUBSCRIBE_DELAY: Duration = Duration::from_secs(300);

/// The latest complete listing, and why the latest attempt failed if it did.
#[derive(Clone, Default)]
pub(super) struct Listing {
    pub(super) catalog: Option<Arc<Catalog>>,
    pub(super) entries: EntryIndex,
    pub(super) failure: Option<String>,
    /// All attempts have failed for at least `edge.nova.poll_interval`.
    pub(super) keeps_failing: bool,
    /// Nova's settings rule out lazy images.
    pub(super) has_fallback: bool,
    /// Nova's configuration cannot be read, so the catalog is empty.
    pub(super) lacks_nova_settings: bool,
    /// The catalog lacks images because of a limit.
    pub(super) is_truncated: bool,
    /// The age at which Nova removes an unused image, if it removes any.
    pub(super) max_unused_age: Option<Duration>,
}

/// Lists the upstream's images every `edge.nova.poll_interval`, after an outage, and when it reports a change.
pub(super) async fn follow_upstream_images(nova: Arc<Nova>, listings: watch::Sender<Listing>) {
    let changed = Notify::new();
    tokio::select! {
        never = poll(&nova, &listings, &changed) => match never {},
        never = subscribe(&nova, &changed) => match never {},
    }
}

async fn poll(nova: &Arc<Nova>, listings: &watch::Sender<Listing>, changed: &Notify) -> ! {
    let interval = nova.config.poll_interval;
    let mut reachability = nova.plane.upstream.watch_reachability();
    let mut failing_since: Option<Instant> = None;
    let mut known: Option<Listed> = None;
    loop {
        // Earlier or default settings could offer an image that Nova must now verify. `glimpse doctor` has the cause.
        let shared = Arc::clone(nova);
        let Ok(settings) = blocking(move || read_nova_settings(&shared.config)).await else {
            known = None;
            failing_since = None;
            listings.send_replace(Listing {
                catalog: Some(Arc::default()),
                lacks_nova_settings: true,
                ..Listing::default()
            });
            sleep(interval).await;
            continue;
        };

        let failure = refresh(nova, &settings, &mut known).await.err();
        // What an earlier listing or run has offered must go even without the upstream, because Nova must now verify it.
        if failure.is_some() && settings.verifies_signatures {
            known = None;
            listings.send_modify(|listing| {
                listing.catalog = Some(Arc::default());
                listing.entries = EntryIndex::default();
            });
        }

        failing_since = failure
            .is_some()
            .then(|| failing_since.unwrap_or_else(Instant::now));
        listings.send_modify(|listing| {
            listing.keeps_failing = failing_since.is_some_and(|since| since.elapsed() >= interval);
            listing.failure = failure.map(|cause| cause.to_string());
            listing.lacks_nova_settings = false;
            listing.has_fallback = Obstacles::new(&settings, nova).lazy.is_some();
            listing.max_unused_age = settings.max_unused_seconds.map(Duration::from_secs);
            if let Some(known) = &known {
                known.publish(listing);
            }
        });

        let next_poll = Instant::now() + interval;
        loop {
            let event = async {
                sleep(EVENT_PAUSE).await;
                changed.notified().await;
            };
            tokio::select! {
                () = sleep_until(next_poll) => break,
                Ok(()) = reachability.changed() => break,
                () = event => {}
            }
            // The next poll reports a failure.
            if let Some(known) = &mut known
                && known.read(nova, Extent::Changes).await.is_ok()
            {
                listings.send_if_modified(|listing| known.publish(listing));
            }
        }
    }
}

/// Returns Nova's settings, or its defaults if there is no configuration to read. Blocks on disk I/O.
fn read_nova_settings(config: &NovaConfig) -> io::Result<NovaSettings> {
    let Some(path) = &config.nova_config else {
        return Ok(NovaSettings::default());
    };
    // The key's default names no file on a host that does not even have its directory.
    let is_default = config.nova_config == NovaConfig::default().nova_config;
    if is_default && matches!(path.parent().map(Path::try_exists), Some(Ok(false))) {
        return Ok(NovaSettings::default());
    }
    NovaSettings::read(path).map_err(io::Error::other)
}

/// Notifies `changed` whenever a Glimpse upstream reports a change, or may have had one between two streams.
async fn subscribe(nova: &Nova, changed: &Notify) -> ! {
    let upstream = &nova.plane.upstream;
    let backoff = ExponentialBuilder::new()
        .with_min_delay(EVENT_PAUSE)
        .with_max_delay(MAX_SUBSCRIBE_DELAY)
        .without_max_times();
    let mut delays = backoff.build();
    loop {
        upstream.wait_until_online().await;
        let open = |caller: Arc<Caller>| async move {
            let request = || caller.build_authenticated_request(Method::GET, CHANGES_PATH);
            upstream.request_ok(request).await
        };
        if let Ok(response) = nova.with_login(open).await {
            nova.plane
                .authorizations
                .keep_subscriber_key(response.headers());
            delays = backoff.build();
            changed.notify_one();
            let mut lines = response.into_body();
            while let Ok(Some(piece)) = lines.next_piece().await {
                if !piece.trim_ascii().is_empty() {
                    changed.notify_one();
                }
            }
        }
        sleep(delays.next().unwrap_or(MAX_SUBSCRIBE_DELAY)).await;
    }
}

/// Adds the recent changes to `known`, or replaces it if a full listing is due.
async fn refresh(
    nova: &Arc<Nova>,
    settings: &NovaSettings,
    known: &mut Option<Listed>,
) -> anyhow::Result<()> {
    let is_outdated = nova.is_catalog_outdated.swap(false, Ordering::Relaxed);
    if is_outdated || *nova.has_holds.lock() != Some(true) {
        Box::pin(check_for_holds(nova)).await;
    }
    if let Some(known) = known.as_mut() {
        if is_outdated || known.selection.obstacles != Obstacles::new(settings, nova) {
            known.polls_left = 0;
        }
        if known.polls_left > 0 {
            known.polls_left -= 1;
            return known.read(nova, Extent::Changes).await.map(drop);
        }
    }

    // An upstream may treat an expired token as anonymous, and list fewer images. A loss therefore counts only with a
    // new token. A large catalog nearly always has one, so it gets the token first.
    let before = known
        .as_ref()
        .map(|known| Arc::clone(&known.selection.catalog));
    if let Some(before) = before
        && nova.config.credentials.is_some()
    {
        if before.len() < RECORDS_PER_POLL {
            let listed = Listed::list_all(nova, settings).await?;
            if before
                .keys()
                .all(|id| listed.selection.catalog.contains_key(id))
            {
                *known = Some(listed);
                return Ok(());
            }
        }
        let old = nova.account.get_or_renew_session(LOCALHOST, None).await?;
        nova.account
            .get_or_renew_session(LOCALHOST, Some(&old))
            .await?;
    }
    *known = Some(Listed::list_all(nova, settings).await?);
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    All,
    Changes,
}

/// A full listing and the changes since.
struct Listed {
    selection: Selection,
    /// For each visibility, an `updated_at` up to which all changes have been read.
    read_until: HashMap<String, String>,
    /// The number of polls before the next full listing.
    polls_left: usize,
}

impl Listed {
    async fn list_all(nova: &Arc<Nova>, settings: &NovaSettings) -> anyhow::Result<Self> {
        let is_image_host =
            nova.config.images.is_empty() && login_access::is_image_host(nova).await?;
        let mut listed = Self {
            selection: Selection::new(nova, settings, is_image_host),
            read_until: HashMap::new(),
            polls_left: 0,
        };
        listed.polls_left = listed.read(nova, Extent::All).await? / RECORDS_PER_POLL;
        Ok(listed)
    }

    /// Puts the catalog into `listing`, and returns true if that had another.
    fn publish(&self, listing: &mut Listing) -> bool {
        let catalog = &self.selection.catalog;
        listing.entries = self.selection.entries.clone();
        listing.is_truncated = self.selection.is_truncated;
        let before = listing.catalog.replace(Arc::clone(catalog));
        before.is_none_or(|before| !Arc::ptr_eq(&before, catalog))
    }

    /// Reads the records of every visibility that the rules select, and returns their number.
    async fn read(&mut self, nova: &Arc<Nova>, extent: Extent) -> anyhow::Result<usize> {
        let shared = Arc::clone(nova);
        let local = blocking(move || Ok(inventory::images_with_files(&shared))).await?;
        let mut count = 0;
        for visibility in self.selection.visibilities() {
            let read = self.read_visibility(nova, visibility, extent).await;
            self.selection.truncate(nova, &local);
            count += read?;
        }
        Ok(count)
    }

    async fn read_visibility(
        &mut self,
        nova: &Arc<Nova>,
        visibility: String,
        extent: Extent,
    ) -> anyhow::Result<usize> {
        let (order, limit) = match extent {
            Extent::All => ("", PAGE_SIZE),
            Extent::Changes => ("&sort_key=updated_at&sort_dir=desc", CHANGES_PAGE_SIZE),
        };
        let query = format!("/v2/images?visibility={visibility}{order}");
        let mut page = Page::fetch(nova, &format!("{query}&limit={limit}")).await?;
        let until = self
            .read_until
            .get(&visibility)
            .cloned()
            .unwrap_or_default();
        let newest = page.change_times().pop_last().unwrap_or_default();

        let mut markers = HashSet::new();
        let mut count = 0;
        loop {
            let mut has_news = false;
            for record in &page.records {
                let is_news = self.selection.add(nova, record);
                if is_news && extent == Extent::Changes {
                    self.start_check_of_new_image(nova, record);
                }
                has_news |= is_news;
            }
            count += page.records.len();

            // Times have whole seconds, so further records of the same second may be new too.
            let oldest = page.change_times().pop_first().unwrap_or_default();
            let needs_more =
                extent == Extent::All || oldest > until || (oldest == until && has_news);
            let Some(marker) = page.next else {
                break;
            };
            if !needs_more {
                break;
            }
            ensure!(markers.insert(marker), "the list repeats its pages");
            if markers.len() >= MAX_PAGES {
                self.selection.is_truncated = true;
                break;
            }
            page = Page::fetch(nova, &format!("{query}&limit={PAGE_SIZE}&marker={marker}")).await?;
        }
        self.read_until.insert(visibility, newest);
        Ok(count)
    }

    fn start_check_of_new_image(&self, nova: &Arc<Nova>, record: &Value) {
        if let Ok(id) = text_field(record, "id").parse::<ImageId>()
            && let Some(Ok(offer)) = self.selection.catalog.get(&id).map(|found| &found.offer)
            && offer.is_lazy
            && offer.needs_conversion()
        {
            qcow2_check::start_check(nova, id);
        }
    }
}

struct Page {
    records: Vec<Value>,
    /// The marker of the next page.
    next: Option<ImageId>,
}

impl Page {
    async fn fetch(nova: &Nova, path: &str) -> anyhow::Result<Self> {
        let plane = &nova.plane;
        let fetch = |caller: Arc<Caller>| async move {
            let request = || {
                let mut request = caller.build_authenticated_request(Method::GET, path);
                // A Glimpse upstream then marks the images that not every user may download.
                let headers = request.headers_mut();
                headers.insert(access::HEADER, boolean_header_value(true));
                request
            };
            plane
                .upstream
                .get(request, MAX_PAGE_BYTES.max(plane.config.limits.page_size))
                .await
        };
        let body = nova.with_login(fetch).await?;
        let body = serde_json::from_slice(&body).unwrap_or_default();
        let page = glimpse_client::Page::parse(body, "images").ok();
        let page = page.context("the response is not a list of images")?;

        // Take only the marker from the link, so that the upstream cannot send the edge's token to another path.
        let next = page.next.as_deref().map(|link| {
            link.split(['?', '&'])
                .find_map(|pair| pair.strip_prefix("marker=")?.parse::<ImageId>().ok())
                .context("the link to the next page has no marker")
        });
        let next = next.transpose()?;
        Ok(Self {
            records: page.items,
            next,
        })
    }

    fn change_times(&self) -> BTreeSet<String> {
        let records = self.records.iter();
        records
            .map(|record| text_field(record, "updated_at").to_owned())
            .collect()
    }
}
