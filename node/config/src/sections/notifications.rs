//! `[notifications]`: the message broker and the webhooks that receive events about images, tasks and definitions.

use std::{path::PathBuf, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use glimpse_host::values::{self, Secret};
use glimpse_registry::events::is_in_group;
use glimpse_tls::Trust;
use serde::{Deserialize, Serialize};

use crate::UriFilter;

/// The `[notifications]` section of the configuration.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct NotificationsConfig {
    /// The `publisher_id` of every message.
    pub publisher_id: String,
    /// The event types and groups that are not sent.
    pub disabled: Vec<String>,
    /// Maximum number of undelivered events. Beyond it, the oldest are dropped.
    /// This and `max_backlog_size` apply separately to downloads and to all other events.
    pub max_backlog: u64,
    /// Maximum total size of the undelivered events, in bytes. Beyond it, the oldest are dropped.
    #[serde(with = "values::size")]
    pub max_backlog_size: u64,
    /// Maximum number of events that the worker reads and sends in one step.
    pub batch: usize,
    /// Timeout for connecting, for each reply of a broker and for a webhook's response.
    #[serde(with = "values::duration")]
    pub timeout: Duration,
    /// Maximum delay before a failed delivery is retried.
    #[serde(with = "values::duration")]
    pub max_backoff: Duration,
    /// The message broker.
    pub amqp: AmqpConfig,
    /// Restricts the URLs and addresses of webhooks. It is separate from `[import.uri_filter]`, so that allowing an
    /// internal receiver does not let users fetch from it.
    pub uri_filter: UriFilter,
    /// The HTTP receivers.
    pub webhooks: Vec<WebhookConfig>,
}

impl Default for NotificationsConfig {
    fn default() -> Self {
        Self {
            publisher_id: "image.localhost".to_owned(),
            disabled: Vec::new(),
            max_backlog: 100_000,
            max_backlog_size: 256 << 20,
            batch: 256,
            timeout: Duration::from_secs(10),
            max_backoff: Duration::from_secs(30),
            amqp: AmqpConfig::default(),
            uri_filter: UriFilter::default(),
            webhooks: Vec::new(),
        }
    }
}

impl NotificationsConfig {
    /// Returns true if there is a broker or a webhook to send events to.
    pub fn is_on(&self) -> bool {
        self.amqp.is_on() || !self.webhooks.is_empty()
    }

    /// Returns the names of all destinations.
    pub fn destinations(&self) -> Vec<String> {
        let broker = self.amqp.is_on().then(|| AmqpConfig::NAME.to_owned());
        let webhooks = self.webhooks.iter().map(|webhook| webhook.name.clone());
        broker.into_iter().chain(webhooks).collect()
    }
}

/// `[notifications.amqp]`: the RabbitMQ brokers, and the exchange and queues on them.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct AmqpConfig {
    /// The brokers, in oslo.messaging's format. If it is empty, no broker is used.
    pub transport_url: Secret,
    /// File that holds `transport_url`.
    #[serde(with = "values::optional_path")]
    pub transport_url_file: Option<PathBuf>,
    /// The message format.
    pub driver: AmqpDriver,
    /// Each event is published once per topic, with the routing key `TOPIC.PRIORITY`.
    pub topics: Vec<String>,
    /// The name of the topic exchange.
    pub exchange: String,
    /// Declare the exchange and the queues as durable.
    pub durable_queues: bool,
    /// Declare the exchange and the queues with `auto-delete`.
    pub auto_delete: bool,
    /// Declare the queues with `x-ha-policy`.
    pub ha_queues: bool,
    /// Declare quorum queues, which are always durable.
    pub quorum_queues: bool,
    /// The `x-delivery-limit` of quorum queues, or 0 for none.
    pub quorum_delivery_limit: u32,
    /// The `x-max-in-memory-length` of quorum queues, or 0 for none.
    pub quorum_max_memory_length: u32,
    /// The `x-max-in-memory-bytes` of quorum queues, or 0 for none.
    pub quorum_max_memory_bytes: u64,
    /// The heartbeat timeout to ask the broker for. If it is 0, the broker chooses.
    #[serde(with = "values::duration_or_zero")]
    pub heartbeat_timeout: Duration,
    /// Connect over TLS.
    pub tls: bool,
    /// PEM file of the CAs that sign the brokers' certificates. `None` uses the system's CAs.
    #[serde(with = "values::optional_path")]
    pub ca_file: Option<PathBuf>,
    /// PEM file of the client certificate.
    #[serde(with = "values::optional_path")]
    pub cert_file: Option<PathBuf>,
    /// PEM file of the client certificate's key. `None` if the key is in `cert_file`.
    #[serde(with = "values::optional_path")]
    pub key_file: Option<PathBuf>,
    /// Accept any certificate from a broker.
    pub insecure: bool,
}

impl Default for AmqpConfig {
    fn default() -> Self {
        Self {
            transport_url: Secret::default(),
            transport_url_file: None,
            driver: AmqpDriver::MessagingV2,
            topics: values::strings(&["notifications"]),
            exchange: "glance".to_owned(),
            durable_queues: false,
            auto_delete: false,
            ha_queues: false,
            quorum_queues: false,
            quorum_delivery_limit: 0,
            quorum_max_memory_length: 0,
            quorum_max_memory_bytes: 0,
            heartbeat_timeout: Duration::from_secs(60),
            tls: false,
            ca_file: None,
            cert_file: None,
            key_file: None,
            insecure: false,
        }
    }
}

impl AmqpConfig {
    /// The name of the broker among the destinations.
    pub const NAME: &'static str = "amqp";

    /// Returns true if a broker is configured.
    pub fn is_on(&self) -> bool {
        !self.transport_url.is_empty()
    }

    /// Returns the TLS settings, or `None` for plain connections. Reads the certificate files.
    pub fn tls_config(&self) -> Result<Option<rustls::ClientConfig>, glimpse_tls::Error> {
        let trust = Trust::new(self.ca_file.as_deref(), self.insecure);
        let certificate = self.cert_file.as_deref();
        let identity = certificate.map(|path| (path, self.key_file.as_deref().unwrap_or(path)));
        let config = self
            .tls
            .then(|| glimpse_tls::client_config(trust, identity));
        config.transpose()
    }
}

/// The message format, named after oslo.messaging's drivers (`notifications.amqp.driver`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AmqpDriver {
    /// The message inside oslo.messaging's envelope.
    MessagingV2,
    /// The bare message.
    Messaging,
}

/// An HTTP receiver of events (a `[[notifications.webhooks]]` entry of the configuration).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WebhookConfig {
    /// The webhook's name. The registry stores the position of the last delivered event under this name.
    pub name: String,
    /// The URL that events are posted to. It may contain a token.
    pub url: Secret,
    /// The signing secret: `whsec_` followed by a key in Base64.
    pub secret: Secret,
    /// File that holds `secret`.
    #[serde(with = "values::optional_path")]
    pub secret_file: Option<PathBuf>,
    /// The event types and groups to send. If empty, all are sent.
    pub events: Vec<String>,
    /// PEM file of the CAs that sign the receiver's certificate. `None` uses the system's CAs.
    #[serde(with = "values::optional_path")]
    pub ca_file: Option<PathBuf>,
}

impl WebhookConfig {
    /// Returns true if `events` includes this event type.
    pub fn wants(&self, event_type: &str) -> bool {
        self.events.is_empty() || self.events.iter().any(|name| is_in_group(event_type, name))
    }

    /// Decodes the signing key from `secret`. The error does not quote the secret.
    pub fn signing_key(&self) -> Result<Vec<u8>, &'static str> {
        let encoded = self.secret.reveal().strip_prefix("whsec_");
        let key = encoded.and_then(|encoded| STANDARD.decode(encoded).ok());
        key.filter(|key| (24..=64).contains(&key.len())).ok_or(
            "must be \"whsec_\" followed by 24 to 64 bytes in Base64, such as the output of `openssl rand -base64 32`",
        )
    }
}
