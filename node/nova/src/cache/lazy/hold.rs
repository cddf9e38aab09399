//! The hold on a lazy image, with which its guests keep their data if the image is deleted, deactivated or made private
//! before the copy is complete. It is taken before Nova finds the image, and released with the last need for the upstream.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use glimpse_base::{ImageId, concurrency::spawn};
use glimpse_client::{hold::Holder, transfer::TransferError};
use glimpse_config::NovaMode;
use glimpse_edge::{
    account::{Account, AccountError},
    caller::Caller,
    data::{FetchMethod, Image, VerifiedBy},
    error::EdgeError,
};
use glimpse_protocol::{hold::GONE, tickets::boolean_header_value};
use http::{Method, StatusCode};
use tokio::time::{Instant, sleep, timeout};

use super::{OfferError, error::LazyError, filler::Filler, image::LazyImage};
use crate::cache::{Nova, settings::NO_HOLDS};

const EXTERNAL: &str =
    "its data is on a web server, which could remove it before the copy is complete";

/// How long after the lookup's hold the first open need not ask the upstream again.
const FRESH_HOLD_AGE: Duration = Duration::from_secs(1);

/// How long a boot waits for the hold on an image that is fully cached, and so can do without one.
const OPTIONAL_HOLD_TIMEOUT: Duration = Duration::from_millis(500);

impl LazyImage {
    /// Returns the holder for `source`, the image's data, or `None` if the upstream has no holds.
    pub(super) fn holder(&self, source: &Image) -> Option<Arc<Holder>> {
        // An upstream that has sent the manifest may be back after a time without its chunk API.
        let verified_by = source.verification_and_etag().map(|(proof, _)| proof);
        if source.fetch_method() != FetchMethod::Chunks && verified_by != Some(VerifiedBy::Chunks) {
            return None;
        }

        let data = source.held_data()?;
        let account = Arc::<Account>::clone(&self.shared.nova.account);
        let create = || Arc::new(Holder::new(account, self.name.id, data, self.saved_hold()));
        Some(Arc::clone(self.holder.get_or_init(create)))
    }

    /// Takes or renews the hold, and returns when to renew it.
    async fn renew_hold(self: &Arc<Self>, source: &Image) -> Result<Duration, OfferError> {
        let holder = self.holder(source);
        let holder = holder.ok_or_else(|| OfferError::Unsuitable(NO_HOLDS.to_owned()))?;
        let hold = holder.renew().await.map_err(|failure| match failure {
            TransferError::Refused(cause) => {
                OfferError::Unsuitable(format!("the upstream does not hold it: {cause}"))
            }
            TransferError::Cut(cause) => {
                OfferError::Unavailable(format!("cannot get a hold: {cause}"))
            }
        })?;

        let (delay, is_external) = (hold.renewal_delay(), hold.is_external);
        if self.saved_hold().is_none_or(|saved| !saved.is_same(&hold)) {
            self.retry_disk_io(move |image| image.save_hold(Some(hold.clone())))
                .await;
        }
        if is_external {
            return Err(OfferError::Unsuitable(EXTERNAL.to_owned()));
        }
        *self.held_at.lock() = Some(Instant::now());
        Ok(delay)
    }

    /// Fails unless the image's data is certain to stay available, or the operator accepts the risk. Returns when to
    /// renew the hold, if there is one.
    pub(super) async fn require_hold(
        self: &Arc<Self>,
        source: &Image,
    ) -> Result<Option<Duration>, OfferError> {
        let nova = &self.shared.nova;
        let mut renewal = pin!(self.renew_hold(source));
        let renewed = match timeout(OPTIONAL_HOLD_TIMEOUT, &mut renewal).await {
            Ok(renewed) => renewed,
            // On a silent link, the request would last until the edge is offline and withdraws the image.
            Err(_) if nova.is_fully_cached(source) => return Ok(None),
            Err(_) => renewal.await,
        };

        match renewed {
            Ok(delay) => Ok(Some(delay)),
            Err(_) if nova.config.allow_guest_data_loss || nova.is_fully_cached(source) => Ok(None),
            Err(cause) => Err(cause),
        }
    }

    /// Like [`Self::require_hold`], but waits for the end of an outage unless the image is fully cached. The first open
    /// then times out even if its chunk is cached, so that no guest starts on a disk that it cannot read.
    pub(super) async fn require_hold_for_first_open(
        self: &Arc<Self>,
        source: &Image,
    ) -> Result<Option<Duration>, LazyError> {
        let held_at = *self.held_at.lock();
        if held_at.is_some_and(|time| time.elapsed() < FRESH_HOLD_AGE)
            && let Some(hold) = self.holder.get().and_then(|holder| holder.granted())
        {
            return Ok(Some(hold.renewal_delay()));
        }

        let nova = &self.shared.nova;
        let upstream = &nova.plane.upstream;
        let last_recovery = upstream.reachability().recovered_at;
        let mut held = self.require_hold(source).await;
        if !matches!(held, Ok(Some(_))) && !nova.is_fully_cached(source) {
            upstream.confirm_online().await;
            if upstream.reachability().recovered_at != last_recovery {
                held = self.require_hold(source).await;
            }
        }

        // Nova has already found the entry, so a failed renewal must not fail the boot while the lookup's hold lasts.
        let granted = self.holder.get().and_then(|holder| holder.granted());
        let has_hold = granted.is_some_and(|hold| !hold.remaining().is_zero() && !hold.is_external);
        match held {
            Err(OfferError::Unavailable(_)) if has_hold => Ok(None),
            held => held.map_err(|cause| LazyError::NotHeld(cause.to_string())),
        }
    }

    /// Renews the hold for as long as this future is polled. While that fails, the earlier hold stays in use. The rest
    /// of the image is then fetched without delay, and so it is if a deletion would end the renewals. `delay` is the time
    /// until the first renewal.
    pub(super) async fn renew_hold_periodically(
        self: &Arc<Self>,
        filler: &Filler,
        mut delay: Option<Duration>,
    ) -> ! {
        loop {
            let granted = self.holder.get().and_then(|holder| holder.granted());
            if delay.is_none() || granted.is_some_and(|hold| hold.needs_access) {
                filler.fill_now();
                if filler.remaining_hold_time().is_zero()
                    && !self.has_logged_missing_hold.swap(true, Ordering::Relaxed)
                {
                    tracing::warn!(
                        image.id = %self.name.id,
                        "the upstream does not hold a lazy image; do not delete it before its copy is complete"
                    );
                }
            }
            sleep(delay.unwrap_or(self.shared.nova.config.poll_interval)).await;
            delay = self.renew_hold(&filler.image).await.ok();
        }
    }

    /// Releases the hold in the background. A complete image's state file keeps it until then, so that a restart repeats
    /// the release.
    pub(super) fn release_hold(self: &Arc<Self>) {
        let holder = self.holder.get();
        holder.inspect(|holder| holder.forget_chunks());
        let Some(hold) = holder
            .and_then(|holder| holder.granted())
            .or(self.saved_hold())
        else {
            return;
        };
        let image = Arc::clone(self);
        spawn(async move {
            hold.release(&*image.shared.nova.account, image.name.id)
                .await;
            image.retry_disk_io(|image| image.save_hold(None)).await;
        });
    }
}

/// Returns `Gone` if the image service confirms it within `edge.health_timeout`, and otherwise `Denied`. A status alone
/// proves nothing: a proxy without its route sends 404, and so does the service for an image that is no longer shared.
pub(super) async fn classify_denial(nova: &Nova, id: ImageId, denial: EdgeError) -> LazyError {
    // The question needs a valid token too.
    if denial == EdgeError::UpstreamStatus(StatusCode::UNAUTHORIZED) {
        return LazyError::Denied(denial);
    }

    let path = &format!("/v2/images/{id}");
    let ask = nova.with_login(|caller: Arc<Caller>| async move {
        let make = || {
            let mut request = caller.build_authenticated_request(Method::GET, path);
            request
                .headers_mut()
                .insert(GONE, boolean_header_value(true));
            request
        };
        let response = nova.plane.upstream.request(make).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            return Err(EdgeError::UpstreamStatus(response.status()));
        }
        let confirmation = response.headers().get(GONE);
        Ok(confirmation.is_some_and(|value| *value == id.to_string()))
    });
    match timeout(nova.plane.config.edge.health_timeout, Box::pin(ask)).await {
        Ok(Ok(true)) => LazyError::Gone,
        Ok(_) | Err(_) => LazyError::Denied(denial),
    }
}

/// Finds out whether the upstream has holds, unless the edge can do without. A failure leaves the last answer in place.
pub(in crate::cache) async fn check_for_holds(nova: &Nova) {
    if nova.config.allow_guest_data_loss || !nova.config.has_mode(NovaMode::Lazy) {
        return;
    }

    // Without a token, this request is refused by an upstream that has holds, and is unknown to any other.
    let path = &format!("/v2/images/{}/glimpse/v1/hold/chunks", ImageId([0; 16]));
    let ask = nova.with_login(|caller: Arc<Caller>| async move {
        let request = || caller.build_authenticated_request(Method::GET, path);
        nova.plane.upstream.request_ok(request).await
    });
    let has_holds = match ask.await {
        Err(AccountError::Edge(EdgeError::UpstreamStatus(StatusCode::FORBIDDEN))) => true,
        Err(AccountError::Edge(EdgeError::UpstreamStatus(StatusCode::NOT_FOUND))) => false,
        Ok(_) | Err(_) => return,
    };
    *nova.has_holds.lock() = Some(has_holds);
}
