//! Delivers the registry's queue of events. Each destination has a worker and a lease of its own, so one that is down
//! delays no other, and only one node sends to it at a time.
//!
//! The position in the registry advances only after the destination has confirmed the events before it. A node that
//! takes over therefore sends some events again, but skips none.

mod destination;
mod health;
mod settings;

use std::{sync::Arc, time::Duration};

use glimpse_config::Config;
use glimpse_data::services::Services;
use glimpse_registry::{
    events::{DestinationStatus, Event},
    lost_changes::WENT_BACK,
};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

pub use self::health::{
    diagnose_delivery, diagnose_destinations, filter_warnings, observe_backlog,
};
pub(crate) use self::settings::{start_recording_events, stop_recording_events};
use crate::{
    Progress, Report, StepError, Work, Worker,
    framework::{member_faults::Needs, singleton_lease::SingletonLease},
    metrics::{DestinationLabel, WorkerMetrics},
    notifier::destination::{Delivery, Destination},
};

/// The name of the workers, and the prefix of their leases.
pub const NAME: &str = "notifier";

/// How often the publishing node checks its lease while it is idle. It also saves its position at most this often.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long the worker lets events accumulate after a batch that was not full, so that a busy node sends few batches.
const BATCH_DELAY: Duration = Duration::from_millis(100);

/// A batch ends once its payloads have this size.
const MAX_BATCH_BYTES: usize = 4 << 20;

/// Returns the interval at which a standby node checks whether the publishing node's lease has expired.
fn lease_poll_interval(config: &Config) -> Duration {
    (config.workers.singleton_lease / 10).max(POLL_INTERVAL)
}

/// The worker for one destination.
pub(crate) struct Notifier {
    services: Arc<Services>,
    destination: Destination,
    label: DestinationLabel,
    lease: SingletonLease,
    /// The sequence number up to which this worker needs to send nothing. The registry's position may lag behind it.
    position: u64,
    /// The value of the record [`WENT_BACK`] that `position` belongs to.
    went_back: Option<String>,
    /// When the position may next be written to the registry.
    next_save: Instant,
    /// The destination's state in the registry at the last step.
    stored: Option<DestinationStatus>,
}

impl Notifier {
    /// Creates a worker for each configured destination.
    pub(crate) fn for_all_destinations(services: &Arc<Services>) -> Vec<Self> {
        let new = |destination: Destination| {
            let name = destination.name().to_owned();
            Self {
                services: Arc::clone(services),
                destination,
                lease: SingletonLease::for_work(
                    services,
                    &format!("{NAME}:{name}"),
                    Needs::NoStore,
                ),
                label: DestinationLabel { destination: name },
                position: 0,
                went_back: None,
                next_save: Instant::now(),
                stored: None,
            }
        };
        Destination::all(&services.config)
            .into_iter()
            .map(new)
            .collect()
    }

    /// Reads the destination's state from the registry, and logs the events that were dropped since the last step.
    fn refresh_destination_status(&mut self) -> Result<(), StepError> {
        let name = self.destination.name();
        let view = self.services.registry.read_local();
        // A database that has lost events uses their sequence numbers again.
        let went_back = view.note(WENT_BACK)?;
        if went_back != self.went_back {
            self.went_back = went_back;
            self.position = 0;
        }

        let queue = view.event_queue()?;
        let stored = queue
            .destinations
            .into_iter()
            .find(|destination| destination.name == name);
        if let (Some(old), Some(new)) = (&self.stored, &stored)
            && new.dropped > old.dropped
            && self.lease.is_held()
        {
            let count = new.dropped - old.dropped;
            tracing::warn!(
                destination = name,
                count,
                "notifications were dropped because the backlog is full"
            );
        }
        self.position = self
            .position
            .max(stored.as_ref().map_or(0, |stored| stored.position));
        self.stored = stored;
        Ok(())
    }

    /// Sends events under the lease, and advances the position in memory.
    async fn deliver_events(&mut self, events: &[Event]) -> Result<Progress, StepError> {
        let mut delivery = Delivery::default();
        let sending = self.destination.send(events, &mut delivery);
        let result = self
            .lease
            .run_with_renewal(&self.services.registry, sending)
            .await;
        self.position = self.position.max(delivery.position);
        let metrics = self.services.metrics.group::<WorkerMetrics>();
        let has_failed = matches!(result, Some(Err(_)));
        if result.is_some() {
            self.lease
                .record_attempt(NAME, !has_failed || delivery.sent > 0);
        }
        for (family, count) in [
            (&metrics.notifications_sent, delivery.sent),
            (&metrics.notifications_oversized, delivery.oversized),
            (&metrics.notifications_failures, u64::from(has_failed)),
        ] {
            family.get_or_create(&self.label).inc_by(count);
        }
        if let Some(Err(cause)) = result {
            let name = self.destination.name();
            return Err(StepError::Other(format!(
                "notifications to {name}: {cause}"
            )));
        }
        Ok(Progress::Did(Work {
            bytes: 0,
            items: delivery.sent,
        }))
    }

    /// Writes the position to the registry if it has advanced and a write is due.
    async fn save_position(&mut self) -> Result<(), StepError> {
        let is_ahead = self
            .stored
            .as_ref()
            .is_some_and(|stored| stored.position < self.position);
        if is_ahead && Instant::now() >= self.next_save {
            let positions = vec![(self.destination.name().to_owned(), self.position)];
            self.services.registry.acknowledge_events(positions).await?;
            self.next_save = Instant::now() + POLL_INTERVAL;
        }
        Ok(())
    }
}

impl Worker for Notifier {
    const NAME: &'static str = NAME;
    // A worker that can be paused also slows down under client load, which is when events arrive fastest.
    const CAN_PAUSE: bool = false;
    const CAN_BE_BROKEN_OFF: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        let services = Arc::clone(&self.services);
        let (registry, config) = (&services.registry, &services.config.notifications);
        let is_held = self.lease.acquire_or_renew(registry).await?;
        self.refresh_destination_status()?;
        if !is_held {
            self.destination.disconnect();
            return Ok(Progress::Idle);
        }
        if self.stored.is_none() {
            // A node without notifications may have stopped the recording while this one was unreachable.
            if registry.event_settings().is_none() {
                registry
                    .configure_events(settings::event_settings_from_config(config))
                    .await?;
            }
            return Ok(Progress::Idle);
        }
        let events = registry
            .read_local()
            .events(self.position, config.batch, MAX_BATCH_BYTES)?;
        let progress = if events.is_empty() {
            Ok(Progress::Idle)
        } else {
            self.deliver_events(&events).await
        };
        self.save_position().await?;
        if progress.is_ok() && (1..config.batch).contains(&events.len()) {
            sleep(BATCH_DELAY).await;
        }
        progress
    }

    async fn wait(&mut self) {
        if !self.lease.is_held() {
            sleep(lease_poll_interval(&self.services.config)).await;
        } else if self.stored.is_some() {
            let new_event = self.services.registry.wait_for_event(self.position);
            drop(timeout(POLL_INTERVAL, new_event).await);
        } else {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Limits the runner's backoff to `notifications.max_backoff`, and to the duration of the lease. After a longer
    /// time without a renewal, [`stop_recording_events`] on another node would conclude that no node publishes.
    fn max_backoff(&self) -> Duration {
        let lease = self.lease.duration().unwrap_or(Duration::MAX);
        self.services.config.notifications.max_backoff.min(lease)
    }

    fn store(&self) -> Option<&str> {
        Some(self.destination.name())
    }

    fn report(&self) -> Report {
        let stored = self.stored.as_ref();
        Report {
            backlog: stored.map_or(0, |stored| stored.backlog),
            backlog_since: stored.and_then(|stored| stored.oldest),
            details: json!({
                "publishing": self.lease.is_held(),
                "dropped": stored.map_or(0, |stored| stored.dropped),
            }),
            ..Report::default()
        }
    }
}
