//! The task that keeps Nova's image cache up to date. Listing, offering and seeding need the upstream and run beside
//! the updates, so that a slow upstream cannot delay the removal of a dead link.

use std::{
    fs::File,
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::BoxFuture;
use glimpse_base::{Finding, ImageId};
use glimpse_config::NovaMode;
use glimpse_edge::{account::Account, authorization::Authorizer, data::EdgePlane, nova::HostCache};
use glimpse_protocol::reports::edge::NovaStatus;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    Nova, access, blocking,
    catalog::Offer,
    eviction, inventory,
    lazy::{LazyImages, OfferError},
    listing::{self, Listing},
    mount_check::{NO_SOCKET, ON_NETWORK, check_mount},
    plan::NO_UPSTREAM,
    renewal,
    report::{self, Report},
    seed::{self, SeedError},
    update::{OfferResults, Outcome, Updater},
    uses,
};
use crate::confinement::Refusal;

/// The longest wait before the edge tries again to open Nova's directories. Guests may be waiting for it.
const MAX_OPEN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a shutdown waits for the removal of the unused links.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

const STOPPING: &str = "the edge is stopping";

/// Nova's image cache, as the edge sees it.
struct NovaCache {
    nova: Arc<Nova>,
    lazy: OnceLock<Arc<LazyImages>>,
    listing: OnceLock<watch::Receiver<Listing>>,
    report: Mutex<Report>,
    /// Cancelled once the unused links have been removed for a shutdown.
    links_removed: CancellationToken,
}

/// Creates the cache of a starting edge, or returns `None` if `[edge.nova]` is off.
pub fn open(plane: &Arc<EdgePlane>, authorizer: &Arc<Authorizer>) -> Option<Arc<dyn HostCache>> {
    let nova = Nova::new(plane, authorizer)?;
    let report = Report::default();
    report.set_metrics(&nova.metrics);
    Some(Arc::new(NovaCache {
        nova,
        lazy: OnceLock::new(),
        listing: OnceLock::new(),
        report: Mutex::new(report),
        links_removed: CancellationToken::new(),
    }))
}

impl HostCache for NovaCache {
    fn account(&self) -> Arc<Account> {
        Arc::clone(&self.nova.account)
    }

    fn status(&self) -> NovaStatus {
        let boots = self.lazy.get().map(|lazy| lazy.boots()).unwrap_or_default();
        self.report.lock().status(&self.nova, boots)
    }

    fn is_public(&self, id: ImageId) -> bool {
        let catalog = self
            .listing
            .get()
            .and_then(|listing| listing.borrow().catalog.clone());
        catalog.is_some_and(|catalog| catalog.get(&id).is_some_and(|image| image.rank.is_public))
    }

    fn findings(&self) -> Vec<Finding> {
        let mut found = self.report.lock().findings();
        report::check_nova_host_setup(&self.nova, &mut found);
        found
    }

    fn notes(&self) -> Vec<Finding> {
        super::notes::find_notes(&self.nova)
    }

    fn run(self: Arc<Self>, stopping: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(self.fill(stopping))
    }

    fn wait_for_link_removal(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let removed = self.links_removed.cancelled();
            if self.lazy.get().is_some() && timeout(STOP_TIMEOUT, removed).await.is_err() {
                tracing::warn!(
                    "stopping before all unused links are removed from Nova's image cache"
                );
            }
        })
    }
}

impl NovaCache {
    async fn fill(self: Arc<Self>, stopping: CancellationToken) {
        tracing::info!(
            instances_path = %self.nova.base.instances.display(),
            "[edge.nova] is on, so the edge fills Nova's image cache"
        );
        let (_lock, lazy, is_on_network) = self.create_and_lock_directories().await;
        self.lazy.get_or_init(|| Arc::clone(&lazy));
        let mut tasks = JoinSet::new();
        let (listing_sender, listing_receiver) = watch::channel(Listing::default());
        self.listing.get_or_init(|| listing_receiver.clone());
        tasks.spawn(listing::follow_upstream_images(
            Arc::clone(&self.nova),
            listing_sender,
        ));
        if self.nova.authorizer.offline.is_some() {
            tasks.spawn(renewal::renew_authorizations_loop(
                Arc::clone(&self.nova),
                listing_receiver.clone(),
            ));
        }
        tasks.spawn(access::restrict_access_loop(Arc::clone(&self.nova)));
        tasks.spawn(uses::report_disk_uses_loop(
            Arc::clone(&self.nova),
            listing_receiver.clone(),
        ));
        self.update_loop(&lazy, listing_receiver, is_on_network, &stopping)
            .await;
    }

    /// Waits until the edge has its directories to itself. They may appear only after the edge has started.
    async fn create_and_lock_directories(&self) -> (File, Arc<LazyImages>, bool) {
        loop {
            let nova = Arc::clone(&self.nova);
            let opened = blocking(move || {
                nova.base.create_directories()?;
                let lock = inventory::lock_edge_directory(&nova)?;
                access::restrict_access(&nova);
                let is_on_network =
                    glimpse_base::disk_space::is_on_network_file_system(&nova.base.instances)?;
                Ok((lock, LazyImages::open(&nova), is_on_network))
            });
            match opened.await {
                Ok(opened) => return opened,
                Err(cause) => self.publish_report(unusable_directory_outcome(&cause).report),
            }
            sleep(self.nova.config.poll_interval.min(MAX_OPEN_RETRY_DELAY)).await;
        }
    }

    async fn update_loop(
        &self,
        lazy: &Arc<LazyImages>,
        mut listing: watch::Receiver<Listing>,
        is_on_network: bool,
        stopping: &CancellationToken,
    ) {
        let nova = &self.nova;
        let mut reachability = nova.plane.upstream.watch_reachability();
        let updater = Arc::new(Mutex::new(Updater::new(nova, lazy)));
        let mut serving = JoinSet::<()>::new();
        let mut seeding = JoinSet::<Result<(), SeedError>>::new();
        let mut offering = JoinSet::<OfferResults>::new();
        // There is one round of offers for each poll, or the space checks would be repeated without a pause.
        let mut may_offer = true;
        let mut mount_check = None;

        loop {
            let unusable = if is_on_network {
                Some(ON_NETWORK)
            } else {
                (!self.serve_mount_socket(lazy, &mut serving)).then_some(NO_SOCKET)
            };
            let listed = listing.borrow_and_update().clone();
            let mount = check_mount(nova, &mut mount_check).await;
            let no_view = unusable.or(mount.obstacle);
            let is_stopping = stopping.is_cancelled();
            let has_left = nova.has_left().await;
            let catalog = has_left.then(Arc::default).or(listed.catalog);
            let cannot_fetch = listed.keeps_failing || nova.plane.upstream.is_offline();
            let no_links = no_view
                .map(|obstacle| obstacle.reason)
                .or(is_stopping.then_some(STOPPING))
                .or(cannot_fetch.then_some(NO_UPSTREAM));

            let findable = if no_links.is_some() {
                Some(Arc::default())
            } else {
                catalog.clone()
            };
            lazy.lookups.catalog.send_replace(findable);

            let is_mounted = mount.is_mounted;
            // An image that ages out turns back into a link, which is of no use while nothing can be fetched.
            let lacks_upstream = cannot_fetch || listed.failure.is_some();
            let max_unused_age = if lacks_upstream {
                None
            } else {
                listed.max_unused_age
            };
            let shared = Arc::clone(&updater);
            let updated = blocking(move || {
                shared.lock().update_nova_cache(
                    catalog.as_ref(),
                    no_links,
                    is_mounted,
                    max_unused_age,
                )
            })
            .await;
            let mut outcome = updated.unwrap_or_else(|cause| unusable_directory_outcome(&cause));
            outcome.report.is_mounted = mount.is_mounted;
            outcome.report.lacks_standby = mount.is_mounted && !mount.has_standby;
            let no_view = if !listed.has_fallback && !has_left {
                no_view
            } else {
                None
            };
            let problems = self.mount_and_listing_problems(no_view, listed.failure);
            outcome.report.problems.extend(problems);
            outcome.report.problems.extend(mount.lost_guests);
            if listed.lacks_nova_settings {
                outcome.report.problems.push(Finding::new(
                    "edge.nova.nova_config",
                    "Nova's settings are unknown, so all images are left to Nova",
                    "make Nova's configuration readable for the edge",
                ));
            }
            if listed.is_truncated {
                outcome.report.problems.push(Finding::new(
                    "edge.nova.images",
                    "the rules select too many images, so the oldest are left to Nova",
                    "select fewer images, or raise edge.max_images",
                ));
            }

            // Stop a seed that is no longer needed, as when Nova has downloaded the image itself.
            let running = updater.lock().seeding.as_ref().map(|offer| offer.name.id);
            let state = running
                .and_then(|id| outcome.report.images.get(&id))
                .map(|image| image.state);
            if running.is_some() && state != Some(report::State::Seeding) {
                seeding.shutdown().await;
                updater.lock().seeding = None;
            }

            self.publish_report(outcome.report);
            nova.metrics.nova_updates.inc();

            if let Some((offer, free_space)) = outcome.seed {
                updater.lock().seeding = Some(offer.clone());
                seeding.spawn(seed::download_image_for_nova_cache(
                    Arc::clone(nova),
                    offer,
                    free_space,
                ));
            }
            may_offer |= outcome.awaits_check;
            if offering.is_empty() && !outcome.offers.is_empty() && std::mem::take(&mut may_offer) {
                offering.spawn(create_backing_files(
                    Arc::clone(lazy),
                    outcome.offers,
                    is_mounted,
                ));
            }

            if outcome.has_removed {
                continue;
            }
            if is_stopping {
                self.links_removed.cancel();
            }

            tokio::select! {
                () = stopping.cancelled(), if !is_stopping => {}
                () = nova.wait_for_left(!has_left) => may_offer = true,
                Ok(()) = reachability.changed() => {}
                Some(ended) = seeding.join_next() => {
                    let result = ended.unwrap_or_else(|cause| Err(SeedError::Refused(cause.to_string())));
                    updater.lock().record_seed_result(result);
                }
                Some(ended) = offering.join_next() => updater.lock().record_offer_results(ended.unwrap_or_default()),
                Ok(()) = listing.changed() => may_offer = true,
                () = nova.needs_update.notified() => {}
                () = eviction::wait_for_shortage(nova, outcome.eviction_threshold), if outcome.eviction_threshold > 0 => {}
                // Each poll's listing starts an update, unless it is slow.
                () = sleep(nova.config.poll_interval * 3 / 2) => may_offer = true,
            }
        }
    }

    /// Starts serving the mount's socket in `serving`, unless that has been done. Returns true if it is served.
    fn serve_mount_socket(&self, lazy: &Arc<LazyImages>, serving: &mut JoinSet<()>) -> bool {
        if serving.is_empty() {
            match lazy.bind_mount_socket() {
                Ok(serve) => drop(serving.spawn(serve)),
                Err(cause) => {
                    let path = self.nova.layout.socket();
                    tracing::error!(path = %path.display(), %cause, "cannot listen for the mount; retrying");
                }
            }
        }
        !serving.is_empty()
    }

    fn mount_and_listing_problems(
        &self,
        no_view: Option<Refusal>,
        listing_failure: Option<String>,
    ) -> Vec<Finding> {
        let mut found = Vec::new();
        if let Some(Refusal { reason, remedy }) = no_view
            && self.nova.config.has_mode(NovaMode::Lazy)
        {
            found.push(Finding::new("lazy images", reason, remedy));
        }
        if let Some(cause) = listing_failure {
            let remedy =
                "check the upstream and edge.nova.credentials; until then no new image is offered";
            found.push(Finding::new("cannot list the images", cause, remedy));
        }
        found
    }

    /// Makes a report the current one, and logs the problems that are new in it.
    fn publish_report(&self, report: Report) {
        report.set_metrics(&self.nova.metrics);
        let mut current = self.report.lock();
        for found in report
            .problems
            .iter()
            .filter(|found| !current.problems.contains(found))
        {
            tracing::warn!(
                remedy = found.remedy,
                "edge.nova: {}: {}",
                found.subject,
                found.message
            );
        }
        *current = report;
    }
}

/// Returns the outcome of an update that could not use Nova's directories.
fn unusable_directory_outcome(cause: &io::Error) -> Outcome {
    let mut outcome = Outcome::default();
    outcome.report.problems = vec![report::unusable_directory_finding(cause)];
    outcome
}

/// Gives lazy images their backing files, and returns the results. If the view is mounted, only images that have
/// failed come here.
///
/// An image's first offer fetches its manifest, and a node that lacks the manifest reads the whole image to compute it.
/// Images are therefore offered one at a time, and the round ends when the upstream is too slow or fails.
async fn create_backing_files(
    lazy: Arc<LazyImages>,
    offers: Vec<Offer>,
    is_mounted: bool,
) -> OfferResults {
    let mut results = Vec::new();
    for offer in offers {
        let result = lazy.ensure_backing_file(&offer, is_mounted).await;
        let is_unavailable = matches!(result, Err(OfferError::Unavailable(_)));
        results.push((offer.name, result));
        if is_unavailable {
            break;
        }
    }
    results
}
