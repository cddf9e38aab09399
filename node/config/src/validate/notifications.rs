//! Reads the secrets of `[notifications]`, validates the section, and warns about its insecure settings.

use std::{collections::BTreeSet, path::PathBuf};

use glimpse_base::{Secret, tls::Trust};
use glimpse_model::events::{EVENT_TYPES, is_in_group};

use crate::{
    AmqpConfig, Config, Problems, WebhookConfig, problems::is_header_safe_http_url,
    read_optional_secret_file,
};

const MAX_WEBHOOKS: usize = 16;
const MAX_TOPICS: usize = 16;

/// Maximum length of an exchange or a topic. AMQP allows 255 bytes for a name, and a routing key adds the priority.
const MAX_NAME_BYTES: usize = 240;

impl Config {
    /// Loads the transport URL and the webhook secrets that are configured as files.
    pub(crate) fn read_notification_secrets(&mut self) -> Problems {
        let mut found = Problems::default();
        let mut read = |key: String, secret: &mut Secret, file: Option<&PathBuf>| {
            let file_key = format!("{key}_file");
            match read_optional_secret_file(&file_key, file) {
                Ok(None) => {}
                Ok(Some(_)) if !secret.is_empty() => {
                    found.add(file_key, format!("cannot be set together with {key}"));
                }
                Ok(Some(text)) if text.is_empty() => found.add(file_key, "the file is empty"),
                Ok(Some(text)) => *secret = Secret::new(text),
                Err(problem) => found.0.push(problem),
            }
        };
        let amqp = &mut self.notifications.amqp;
        let key = "notifications.amqp.transport_url".to_owned();
        read(
            key,
            &mut amqp.transport_url,
            amqp.transport_url_file.as_ref(),
        );
        for (index, webhook) in self.notifications.webhooks.iter_mut().enumerate() {
            let key = format!("notifications.webhooks[{index}].secret");
            read(key, &mut webhook.secret, webhook.secret_file.as_ref());
        }
        found
    }

    pub(super) fn check_notifications(&self, found: &mut Problems) {
        let config = &self.notifications;
        if config.is_on() && self.edge.is_on() {
            let message =
                "must have no broker or webhook on an edge; its upstream sends the notifications";
            found.add("notifications", message);
        }
        validate_event_type_names("notifications.disabled", &config.disabled, found);
        if config.amqp.is_on() {
            validate_amqp_settings(&config.amqp, found);
        }
        if config.webhooks.len() > MAX_WEBHOOKS {
            let message = format!("must have at most {MAX_WEBHOOKS} entries");
            found.add("notifications.webhooks", message);
        }
        let mut names = BTreeSet::from([AmqpConfig::NAME]);
        for (index, webhook) in config.webhooks.iter().enumerate() {
            let section = format!("notifications.webhooks[{index}]");
            if !names.insert(webhook.name.as_str()) {
                let message = "must differ from \"amqp\" and from the names of the other webhooks";
                found.add(format!("{section}.name"), message);
            }
            validate_webhook_settings(&section, webhook, found);
        }
    }

    pub(crate) fn warn_notifications(&self, found: &mut Problems) {
        let amqp = &self.notifications.amqp;
        if amqp.is_on() && amqp.tls && amqp.insecure {
            let message =
                "the broker's certificate is not verified, so its password can be intercepted";
            found.add("notifications.amqp.insecure", message);
        }
        if amqp.is_on() && !amqp.tls && (amqp.ca_file.is_some() || amqp.cert_file.is_some()) {
            let message =
                "is false, so the certificate files are ignored and connections are not encrypted";
            found.add("notifications.amqp.tls", message);
        }
    }
}

fn validate_event_type_names(key: &str, names: &[String], found: &mut Problems) {
    for name in names {
        if !EVENT_TYPES
            .iter()
            .any(|event_type| is_in_group(event_type, name))
        {
            let message = format!(
                "{name:?} is neither an event type nor a group of them (docs/reference/notifications.md)"
            );
            found.add(key, message);
        }
    }
}

fn validate_amqp_settings(amqp: &AmqpConfig, found: &mut Problems) {
    let mut refuse =
        |key: &str, message: &str| found.add(format!("notifications.amqp.{key}"), message);
    if let Err(message) = amqp.brokers() {
        refuse("transport_url", message);
    }
    let is_name = |name: &String| (1..=MAX_NAME_BYTES).contains(&name.len());
    if !is_name(&amqp.exchange) {
        refuse("exchange", &format!("must be 1 to {MAX_NAME_BYTES} bytes"));
    }
    if !(1..=MAX_TOPICS).contains(&amqp.topics.len()) || !amqp.topics.iter().all(is_name) {
        let message = format!("must be 1 to {MAX_TOPICS} names of 1 to {MAX_NAME_BYTES} bytes");
        refuse("topics", &message);
    }
    if amqp.quorum_queues && amqp.ha_queues {
        refuse("ha_queues", "cannot be set together with quorum_queues");
    }
    if amqp.quorum_queues && amqp.auto_delete {
        refuse("auto_delete", "cannot be set together with quorum_queues");
    }
    let heartbeat = amqp.heartbeat_timeout;
    if heartbeat.subsec_nanos() != 0 || heartbeat.as_secs() > u64::from(u16::MAX) {
        refuse("heartbeat_timeout", "must be whole seconds, at most 65535");
    }
    if amqp.key_file.is_some() && amqp.cert_file.is_none() {
        refuse("key_file", "must be set together with cert_file");
    }
    match amqp.tls_config() {
        Ok(_) => {}
        Err(glimpse_base::tls::Error::Trust(cause)) => refuse("ca_file", &cause),
        Err(glimpse_base::tls::Error::Key(cause)) if amqp.key_file.is_some() => {
            refuse("key_file", &cause)
        }
        Err(
            glimpse_base::tls::Error::Certificate(cause) | glimpse_base::tls::Error::Key(cause),
        ) => {
            refuse("cert_file", &cause);
        }
    }
}

fn validate_webhook_settings(section: &str, webhook: &WebhookConfig, found: &mut Problems) {
    let key = |name: &str| format!("{section}.{name}");
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if !(1..=64).contains(&webhook.name.len()) || !webhook.name.chars().all(is_plain) {
        let message = "must be 1 to 64 letters, digits, '-', '_' or '.'";
        found.add(key("name"), message);
    }
    let url = webhook.url.reveal();
    if !is_header_safe_http_url(url) || reqwest::Url::parse(url).is_err() {
        let message = "must be a URL such as \"https://billing.example.org/events\"";
        found.add(key("url"), message);
    }
    // A `secret_file` that yields no secret was reported when it was read.
    if webhook.secret_file.is_none() || !webhook.secret.is_empty() {
        found.add_if_error(&key("secret"), webhook.signing_key());
    }
    validate_event_type_names(&key("events"), &webhook.events, found);
    if let Some(path) = &webhook.ca_file {
        let tls = glimpse_base::tls::client_config(Trust::File(path), None);
        found.add_if_error(&key("ca_file"), tls);
    }
}
