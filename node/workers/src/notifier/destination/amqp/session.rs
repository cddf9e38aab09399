//! Declares the exchange and the queues as oslo.messaging does, and publishes events with publisher confirms.
//!
//! Several events are sent before their confirms are awaited, but never two of the same image. A broker may reject one
//! message and accept the next, and the retry would then arrive after a later event of its image.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::try_join_all;
use glimpse_config::{AmqpConfig, AmqpDriver, Broker, NotificationsConfig};
use glimpse_registry::events::Event;
use lapin::{
    BasicProperties, Channel, Confirmation, Connection, ErrorKind, ExchangeKind,
    options::{
        BasicPublishOptions, ConfirmSelectOptions, ExchangeDeclareOptions, QueueBindOptions,
        QueueDeclareOptions,
    },
    types::{AMQPValue, FieldTable, ShortString},
};
use rustls::ClientConfig;
use uuid::Uuid;

use super::{
    Error,
    connection::{SocketGuard, connect_to_broker},
    with_timeout,
};
use crate::notifier::destination::{
    Delivery,
    message::{format_event_json, wrap_in_oslo_envelope},
};

/// The reply code for declaring an exchange or a queue that exists with other settings.
const PRECONDITION_FAILED: u16 = 406;

/// The delivery mode of a message that a durable queue writes to disk.
const PERSISTENT: u8 = 2;

/// The sequence numbers and routing keys of the messages that a broker confirmed while it rejected others. A retry
/// omits them, so that one full queue does not fill the others with duplicates.
pub(super) type Confirmed = BTreeSet<(u64, ShortString)>;

/// A connection to one broker, with a channel in confirm mode.
pub(super) struct Session {
    /// The broker's host and port.
    pub(super) broker: String,
    channel: Channel,
    connection: Connection,
    /// The routing keys whose queues this session has declared.
    declared: BTreeSet<ShortString>,
    /// The broker's size limit, which it reveals only when it refuses a message.
    max_message_bytes: usize,
    _socket: SocketGuard,
}

impl Session {
    pub(super) async fn open(
        broker: &Broker,
        tls: Option<ClientConfig>,
        heartbeat_timeout: Duration,
    ) -> Result<Self, Error> {
        let (connection, socket) = connect_to_broker(broker, tls, heartbeat_timeout).await?;
        let channel = open_confirming_channel(&connection).await?;
        Ok(Self {
            broker: broker.to_string(),
            channel,
            connection,
            declared: BTreeSet::new(),
            max_message_bytes: usize::MAX,
            _socket: socket,
        })
    }

    pub(super) fn is_open(&self) -> bool {
        self.connection.status().connected() && self.channel.status().connected()
    }

    pub(super) fn is_blocked_by_broker(&self) -> bool {
        self.connection.status().blocked()
    }

    pub(super) async fn publish_events(
        &mut self,
        config: &NotificationsConfig,
        events: &[Event],
        confirmed: &mut Confirmed,
        delivery: &mut Delivery,
    ) -> Result<(), Error> {
        // Declare first, because a declaration may replace the channel and lose its pending confirms.
        let keys = BTreeSet::from_iter(
            events
                .iter()
                .flat_map(|event| routing_keys_for_event(&config.amqp, event)),
        );
        for key in keys {
            if !self.declared.contains(&key) {
                with_timeout(
                    config.timeout,
                    self.declare_and_bind_queue(&config.amqp, &key),
                )
                .await?;
                self.declared.insert(key);
            }
        }

        let mut rest = events;
        while let Some(first) = rest.first() {
            confirmed.retain(|(sequence, _)| *sequence >= first.sequence);
            let (window, later) = rest.split_at(count_events_before_repeated_image(rest));
            match self
                .publish_and_confirm(config, window, confirmed, delivery)
                .await
            {
                Ok(()) => rest = later,
                Err(error) => {
                    // Repeat the window only with a lower size limit. The broker has closed the channel.
                    let limit = error.parse_broker_size_limit();
                    let limit = limit.filter(|limit| *limit < self.max_message_bytes);
                    self.max_message_bytes = limit.ok_or(error)?;
                    self.channel =
                        with_timeout(config.timeout, open_confirming_channel(&self.connection))
                            .await?;
                }
            }
        }
        Ok(())
    }

    /// Sends all of `events`, and then waits for their confirms. Updates `delivery` only if none has failed.
    async fn publish_and_confirm(
        &self,
        config: &NotificationsConfig,
        events: &[Event],
        confirmed: &mut Confirmed,
        delivery: &mut Delivery,
    ) -> Result<(), Error> {
        // Without `mandatory`, the broker would confirm and discard messages after their queue was deleted.
        let options = BasicPublishOptions {
            mandatory: true,
            immediate: false,
        };
        let properties = BasicProperties::default()
            .with_content_type("application/json".into())
            .with_content_encoding("utf-8".into())
            .with_headers(FieldTable::default())
            .with_delivery_mode(PERSISTENT)
            .with_priority(0);

        let mut messages = Vec::new();
        let mut oversized = Vec::new();
        for event in events {
            for key in routing_keys_for_event(&config.amqp, event) {
                let body = format_amqp_body(config, event);
                if body.len() > self.max_message_bytes {
                    oversized.push(event);
                    break;
                }
                if !confirmed.contains(&(event.sequence, key.clone())) {
                    messages.push((event.sequence, key, body));
                }
            }
        }

        let mut sending = Vec::new();
        for (_, key, body) in &messages {
            sending.push(self.channel.basic_publish(
                ShortString::truncated(config.amqp.exchange.as_str()),
                key.clone(),
                options,
                body.as_bytes(),
                properties.clone(),
            ));
        }
        // Publish concurrently, so that lapin can write many messages to the socket with one system call.
        let confirms = with_timeout(config.timeout, try_join_all(sending)).await?;

        let mut is_rejected = false;
        let mut accepted = Vec::new();
        for (confirm, (sequence, key, _)) in confirms.into_iter().zip(&messages) {
            match with_timeout(config.timeout, confirm).await? {
                Confirmation::Ack(None) => accepted.push((*sequence, key.clone())),
                // A returned message has no delivery tag, so it may belong to any confirm of this window.
                Confirmation::Ack(Some(_)) | Confirmation::Nack(Some(_)) => {
                    return Err(Error::Unroutable);
                }
                Confirmation::Nack(None) | Confirmation::NotRequested => is_rejected = true,
            }
        }
        if is_rejected {
            confirmed.extend(accepted);
            return Err(Error::Rejected);
        }

        delivery.sent += (events.len() - oversized.len()) as u64;
        delivery.position = events
            .last()
            .map_or(delivery.position, |event| event.sequence);
        for event in oversized {
            delivery.record_oversized_event(AmqpConfig::NAME, event);
        }
        Ok(())
    }

    /// Declares the exchange and a queue that is named after the routing key, so that messages wait for a consumer.
    async fn declare_and_bind_queue(
        &mut self,
        config: &AmqpConfig,
        key: &ShortString,
    ) -> lapin::Result<()> {
        let exchange = ShortString::truncated(config.exchange.as_str());
        let durable = config.durable_queues || config.quorum_queues;
        let auto_delete = config.auto_delete;

        // The queue comes first. If the broker refuses it as transient, no transient exchange is left behind that
        // would conflict with the consumers' durable one.
        let options = QueueDeclareOptions {
            durable,
            auto_delete,
            ..QueueDeclareOptions::default()
        };
        let declared = self
            .channel
            .queue_declare(key.clone(), options, amqp_queue_arguments(config))
            .await;
        self.ignore_declare_conflict(declared.map(drop)).await?;

        let options = ExchangeDeclareOptions {
            durable,
            auto_delete,
            ..ExchangeDeclareOptions::default()
        };
        let declared = self
            .channel
            .exchange_declare(
                exchange.clone(),
                ExchangeKind::Topic,
                options,
                FieldTable::default(),
            )
            .await;
        self.ignore_declare_conflict(declared).await?;

        let options = QueueBindOptions::default();
        let arguments = FieldTable::default();
        self.channel
            .queue_bind(key.clone(), exchange, key.clone(), options, arguments)
            .await
    }

    /// Ignores the error for an exchange or queue that another service has declared with other settings. The broker
    /// closes the channel after that error, so a new one is opened.
    async fn ignore_declare_conflict(&mut self, declared: lapin::Result<()>) -> lapin::Result<()> {
        let Err(error) = declared else {
            return Ok(());
        };
        if !matches!(error.kind(), ErrorKind::ProtocolError(cause) if cause.get_id() == PRECONDITION_FAILED)
        {
            return Err(error);
        }
        tracing::warn!(%error, "an exchange or queue exists with other settings and is used as it is");
        self.channel = open_confirming_channel(&self.connection).await?;
        Ok(())
    }
}

async fn open_confirming_channel(connection: &Connection) -> lapin::Result<Channel> {
    let channel = connection.create_channel().await?;
    channel
        .confirm_select(ConfirmSelectOptions::default())
        .await?;
    Ok(channel)
}

/// Formats one message with a new `_unique_id`. An oslo.messaging listener never acknowledges a message that repeats a
/// recent one, and stalls once such messages fill its prefetch window.
fn format_amqp_body(config: &NotificationsConfig, event: &Event) -> String {
    let message = format_event_json(event, &config.publisher_id, Uuid::new_v4());
    match config.amqp.driver {
        AmqpDriver::MessagingV2 => wrap_in_oslo_envelope(&message),
        AmqpDriver::Messaging => message,
    }
}

/// Returns the event's routing key for each topic, such as `notifications.info`.
fn routing_keys_for_event(config: &AmqpConfig, event: &Event) -> Vec<ShortString> {
    let priority = event.priority.as_str().to_ascii_lowercase();
    let key = |topic: &String| ShortString::truncated(format!("{topic}.{priority}"));
    config.topics.iter().map(key).collect()
}

/// Counts the leading events that all concern different images. Events without an image count as those of one image, so
/// that they keep their order too.
fn count_events_before_repeated_image(events: &[Event]) -> usize {
    let mut seen = BTreeSet::new();
    events
        .iter()
        .take_while(|event| seen.insert(event.image))
        .count()
}

fn amqp_queue_arguments(config: &AmqpConfig) -> FieldTable {
    let mut arguments = FieldTable::default();
    if config.ha_queues {
        arguments.insert("x-ha-policy".into(), AMQPValue::LongString("all".into()));
    }
    if config.quorum_queues {
        arguments.insert(
            "x-queue-type".into(),
            AMQPValue::LongString("quorum".into()),
        );
        for (name, limit) in [
            ("x-delivery-limit", u64::from(config.quorum_delivery_limit)),
            (
                "x-max-in-memory-length",
                u64::from(config.quorum_max_memory_length),
            ),
            ("x-max-in-memory-bytes", config.quorum_max_memory_bytes),
        ] {
            if let Ok(limit @ 1..) = i64::try_from(limit) {
                arguments.insert(name.into(), AMQPValue::LongLongInt(limit));
            }
        }
    }
    arguments
}
