//! Delivers the registry's events to RabbitMQ, in oslo.messaging's format, and to signed webhooks.
//!
//! A [`Destination`] sends a list of events and reports how far they have arrived. It neither stores nor retries
//! events: the registry holds the queue, and the `notifier` worker decides what to send and when.

mod amqp;
mod message;
mod webhook;

use glimpse_config::{AmqpConfig, Config};
use glimpse_registry::events::Event;

use self::{amqp::AmqpPublisher, webhook::Webhook};

/// The brokers of `[notifications.amqp]`, or one webhook. It connects when it first has something to send.
pub(crate) enum Destination {
    Amqp(Box<AmqpPublisher>),
    Webhook(Box<Webhook>),
}

impl Destination {
    /// Returns every configured destination.
    pub(crate) fn all(config: &Config) -> Vec<Self> {
        let notifications = &config.notifications;
        let mut all = Vec::new();
        if notifications.amqp.is_on() {
            all.push(Self::Amqp(Box::new(AmqpPublisher::new(notifications))));
        }
        for webhook in &notifications.webhooks {
            all.push(Self::Webhook(Box::new(Webhook::new(config, webhook))));
        }
        all
    }

    /// Returns the destination's name in the registry, the metrics and the log.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Amqp(_) => AmqpConfig::NAME,
            Self::Webhook(webhook) => webhook.name(),
        }
    }

    /// Sends `events`, in order for each image, or only some of them if the receiver is slow. `delivery` is kept up to
    /// date, so it is also correct after an error or if the future is dropped. The error contains no secret.
    pub(crate) async fn send(
        &mut self,
        events: &[Event],
        delivery: &mut Delivery,
    ) -> Result<(), String> {
        let sent = match self {
            Self::Amqp(publisher) => publisher.publish_events(events, delivery).await,
            Self::Webhook(webhook) => webhook.post_events(events, delivery).await,
        };
        sent.map_err(|error| error.to_string())
    }

    /// Closes the connection to a broker, if there is one.
    pub(crate) fn disconnect(&mut self) {
        if let Self::Amqp(publisher) = self {
            publisher.disconnect();
        }
    }
}

/// The progress of [`Destination::send`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Delivery {
    /// The sequence number up to which all events have arrived or were skipped. 0 if there are none.
    pub position: u64,
    /// The number of events that have arrived.
    pub sent: u64,
    /// The number of events that were dropped because the destination refuses their size.
    pub oversized: u64,
}

impl Delivery {
    /// Gives up an event that `destination` will never accept, so that it does not hold up the later ones.
    fn record_oversized_event(&mut self, destination: &str, event: &Event) {
        self.oversized += 1;
        tracing::error!(
            destination,
            message_id = %event.id,
            event_type = %event.event_type,
            image.id = event.image.map(tracing::field::display),
            payload_bytes = event.payload.len(),
            "a notification was dropped because it exceeds the destination's size limit"
        );
    }
}
