//! `[notifications]`: the message broker and the webhooks that receive events about images, tasks and definitions.

use std::{path::PathBuf, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use glimpse_base::{Secret, tls::Trust, values};
use glimpse_model::events::is_in_group;
use serde::{Deserialize, Serialize};

use crate::UriFilter;

glimpse_base::section! {
    /// The `[notifications]` section of the configuration.
    pub struct NotificationsConfig {
        /// The `publisher_id` of every message.
        pub publisher_id: String = "image.localhost".to_owned()
            => require(|id| (1..=255).contains(&id.len()), "must be 1 to 255 bytes");
        /// Event types or groups not to send, such as "image.send" or "task".
        pub disabled: Vec<String>;
        /// Removed destinations whose waiting events are deleted: names of webhooks, or "amqp" for the broker.
        pub discard: Vec<String>;
        /// Maximum undelivered events, separately for downloads and all others. The oldest are dropped and counted.
        pub max_backlog: u64 = 100_000 => min(1);
        /// Like `max_backlog`, for their total size.
        pub max_backlog_size: u64 = 256 << 20, with "values::size" => min_size(1 << 20);
        /// Maximum events sent per step.
        pub batch: usize = 256 => require(|events| (1..=4096).contains(events), "must be from 1 to 4096");
        /// Timeout for connecting, and for each broker or webhook reply.
        pub timeout: Duration = Duration::from_secs(10), with "values::duration";
        /// Maximum delay between delivery attempts, starting from `workers.first_backoff`.
        pub max_backoff: Duration = Duration::from_secs(30), with "values::duration";
        /// RabbitMQ, with the messages, exchange and queues of oslo.messaging.
        pub amqp: AmqpConfig => table;
        /// Allowed webhook URLs, by the rules of `[import.uri_filter]`, but without letting users fetch from them.
        /// This machine's networks need no entry.
        pub uri_filter: UriFilter => table;
        /// HTTP receivers of events, at most 16. Each request is signed.
        pub webhooks: Vec<WebhookConfig> => list;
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

glimpse_base::section! {
    /// The `[notifications.amqp]` section of the configuration.
    pub struct AmqpConfig {
        /// The brokers, such as `rabbit://user:password@mq1:5672,user:password@mq2:5672/vhost`. Empty disables it.
        pub transport_url: Secret;
        /// File with the brokers' `rabbit://` URL, instead of `transport_url`.
        pub transport_url_file: Option<PathBuf>, with "values::optional_path" => common;
        /// "messagingv2" wraps each message in oslo.messaging's envelope, and "messaging" does not.
        pub driver: AmqpDriver = AmqpDriver::MessagingV2;
        /// Each event is published once per topic, with the routing key TOPIC.info or TOPIC.error.
        pub topics: Vec<String> = values::strings(&["notifications"]);
        /// Name of the topic exchange.
        pub exchange: String = "glance".to_owned();
        /// Declare a durable exchange and queues, so that messages survive broker restarts.
        pub durable_queues: bool = false;
        /// Declare the exchange and the queues with auto-delete.
        pub auto_delete: bool = false;
        /// Declare the queues with `x-ha-policy`.
        pub ha_queues: bool = false;
        /// Declare quorum queues, which are durable and replicated.
        pub quorum_queues: bool = false;
        /// The `x-delivery-limit` of quorum queues. 0 sets none.
        pub quorum_delivery_limit: u32 = 0;
        /// The `x-max-in-memory-length` of quorum queues. 0 sets none.
        pub quorum_max_memory_length: u32 = 0;
        /// The `x-max-in-memory-bytes` of quorum queues. 0 sets none.
        pub quorum_max_memory_bytes: u64 = 0;
        /// Heartbeat timeout. The broker's applies if shorter, or with "0s".
        pub heartbeat_timeout: Duration = Duration::from_secs(60), with "values::duration_or_zero";
        /// Connect over TLS.
        pub tls: bool = false;
        /// Trusted CAs (PEM file). Empty uses the system's.
        pub ca_file: Option<PathBuf>, with "values::optional_path";
        /// Client certificate (PEM file).
        pub cert_file: Option<PathBuf>, with "values::optional_path";
        /// Private key (PEM file). Empty means `cert_file`.
        pub key_file: Option<PathBuf>, with "values::optional_path";
        /// Accept any certificate from a broker.
        pub insecure: bool = false;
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
    pub fn tls_config(&self) -> Result<Option<rustls::ClientConfig>, glimpse_base::tls::Error> {
        let trust = Trust::new(self.ca_file.as_deref(), self.insecure);
        let certificate = self.cert_file.as_deref();
        let identity = certificate.map(|path| (path, self.key_file.as_deref().unwrap_or(path)));
        let config = self
            .tls
            .then(|| glimpse_base::tls::client_config(trust, identity));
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

glimpse_base::section! {
    /// One `[[notifications.webhooks]]` entry of the configuration.
    #[derive(PartialEq, Eq)]
    #[serde(deny_unknown_fields)]
    pub struct WebhookConfig {
        /// Name of the webhook in metrics and logs. After a change, the old name's backlog stays until `discard` lists it.
        pub name: String => common, example("billing");
        /// URL that events are posted to.
        pub url: Secret => common, example("https://billing.example.org/glimpse");
        /// Signing secret: "whsec_" followed by 24 to 64 bytes in Base64.
        pub secret: Secret;
        /// File with the signing secret ("whsec_..."), instead of `secret`.
        pub secret_file: Option<PathBuf>, with "values::optional_path"
            => common, example("/etc/glimpse/billing.secret");
        /// Event types and groups to send. If empty, all are sent.
        pub events: Vec<String>;
        /// Trusted CAs (PEM file). Empty uses the system's.
        pub ca_file: Option<PathBuf>, with "values::optional_path";
    }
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
