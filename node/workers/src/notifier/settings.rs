//! Starts and stops the recording of events, which is a setting in the registry and so applies to all nodes.

use std::{sync::Arc, time::Duration};

use glimpse_config::NotificationsConfig;
use glimpse_data::services::Services;
use glimpse_model::events::EVENT_TYPES;
use glimpse_registry::{View, cluster::Duty, events::EventSettings};
use tokio::time::{Instant, sleep};

use super::{NAME, lease_poll_interval};

pub(super) fn event_settings_from_config(config: &NotificationsConfig) -> EventSettings {
    // An event that no destination wants would only push wanted ones out of the backlog.
    let is_unwanted = |event_type: &&str| {
        !config.amqp.is_on()
            && !config
                .webhooks
                .iter()
                .any(|webhook| webhook.wants(event_type))
    };
    let unwanted = EVENT_TYPES
        .iter()
        .copied()
        .filter(is_unwanted)
        .map(str::to_owned);
    EventSettings {
        destinations: config.destinations().into_iter().collect(),
        disabled: config.disabled.iter().cloned().chain(unwanted).collect(),
        max_events: config.max_backlog,
        max_bytes: config.max_backlog_size,
    }
}

/// Makes the registry record events if notifications are on. Call it before the node serves requests.
pub(crate) fn start_recording_events(services: &Services) {
    let config = &services.config.notifications;
    if config.is_on() {
        services
            .registry
            .require_event_settings(event_settings_from_config(config), config.discard.clone());
    }
}

/// Stops the recording that an earlier configuration started, except for destinations whose events still wait. Runs
/// once, on a node that starts with notifications off.
///
/// Other nodes may still have them on. Such a node takes a notifier's lease after about one lease duration and then
/// keeps renewing it, so recording stops only after those leases have been unchanged for twice that time.
pub(crate) async fn stop_recording_events(services: Arc<Services>) {
    let (registry, config) = (&services.registry, &services.config);
    let quiet_time = if config.is_alone() {
        Duration::ZERO
    } else {
        config.workers.singleton_lease.saturating_mul(2)
    };
    let mut known = None;
    let mut since = Instant::now();
    loop {
        // The read is linearizable, because a node that has not caught up may not know of the recording.
        let leases = match registry.read().await {
            Ok(_) if registry.event_settings().is_none() => return,
            Ok(view) => read_notifier_leases(&view),
            Err(_) => None,
        };
        if leases.is_none() || leases != known {
            (known, since) = (leases, Instant::now());
        }
        if known.is_some() && since.elapsed() >= quiet_time {
            // The stored bounds and filters must stay, because they apply to the events that are kept.
            let mut settings = registry.event_settings().unwrap_or_default();
            settings.destinations.clear();
            let discard = &config.notifications.discard;
            match registry
                .configure_events_keeping_backlog(settings, discard)
                .await
            {
                Ok(()) => {
                    if registry.event_settings().is_none() {
                        tracing::warn!("notifications are off, and recording has stopped");
                    }
                    return;
                }
                Err(error) => tracing::debug!(%error, "cannot stop the recording of events yet"),
            }
        }
        sleep(lease_poll_interval(config)).await;
    }
}

/// Returns the notifiers' leases, or `None` if they cannot be read.
fn read_notifier_leases(view: &View) -> Option<Vec<Duty>> {
    let mut leases = view.cluster().ok()?.duties;
    leases.retain(|lease| lease.name.starts_with(NAME));
    Some(leases)
}
