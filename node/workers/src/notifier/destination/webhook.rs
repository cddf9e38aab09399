//! Posts events to a webhook, one request at a time, signed as the Standard Webhooks specification describes
//! (<https://www.standardwebhooks.com>).

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, bail};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use glimpse_config::{Config, WebhookConfig};
use glimpse_http::outbound::{FetchError, Outbound, TlsVerification};
use glimpse_registry::events::Event;
use http::{HeaderMap, HeaderValue};
use ring::hmac;

use crate::notifier::destination::{Delivery, message::format_event_json};

/// After this time, [`Webhook::post_events`] starts no further request, so that the worker can record its progress.
const MAX_SEND_TIME: Duration = Duration::from_secs(1);

/// The status with which a receiver refuses a request for its size.
const CONTENT_TOO_LARGE: u16 = 413;
/// A receiver that calls a smaller event too large is misconfigured, and would lose all events if they were dropped.
const MIN_OVERSIZED_BYTES: usize = 16 << 10;

/// One webhook and its HTTP client.
pub(crate) struct Webhook {
    config: WebhookConfig,
    publisher_id: String,
    timeout: Duration,
    outbound: Outbound,
}

impl Webhook {
    pub(crate) fn new(config: &Config, webhook: &WebhookConfig) -> Self {
        let tls = TlsVerification {
            insecure: false,
            ca_file: webhook.ca_file.clone(),
        };
        let notifications = &config.notifications;
        Self {
            config: webhook.clone(),
            publisher_id: notifications.publisher_id.clone(),
            timeout: notifications.timeout,
            outbound: Outbound::new(config, tls).with_filter(&notifications.uri_filter),
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.config.name
    }

    pub(crate) async fn post_events(
        &self,
        events: &[Event],
        delivery: &mut Delivery,
    ) -> Result<()> {
        let secret = self.config.signing_key().map_err(anyhow::Error::msg)?;
        let key = hmac::Key::new(hmac::HMAC_SHA256, &secret);
        let begun = Instant::now();
        for event in events {
            if self.config.wants(&event.event_type) {
                self.post_event(event, &key, delivery).await?;
            }
            delivery.position = event.sequence;
            if begun.elapsed() >= MAX_SEND_TIME {
                break;
            }
        }
        Ok(())
    }

    async fn post_event(
        &self,
        event: &Event,
        key: &hmac::Key,
        delivery: &mut Delivery,
    ) -> Result<()> {
        let id = event.id.to_string();
        let body = format_event_json(event, &self.publisher_id, event.id);
        // The header has the time of this attempt, not of the event, because receivers reject old requests as replays.
        let now = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_secs();
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("content-type", "application/json".to_owned()),
            ("webhook-signature", sign_webhook(key, &id, now, &body)),
            ("webhook-timestamp", now.to_string()),
            ("webhook-id", id),
        ] {
            headers.insert(name, HeaderValue::try_from(value)?);
        }
        let is_large = body.len() > MIN_OVERSIZED_BYTES;
        let url = self.config.url.reveal();
        match self.outbound.post(url, headers, body, self.timeout).await {
            Ok(()) => delivery.sent += 1,
            Err(FetchError::Status(CONTENT_TOO_LARGE)) if is_large => {
                delivery.record_oversized_event(self.name(), event)
            }
            Err(FetchError::Status(status)) => {
                bail!("the receiver responded with status {status}");
            }
            Err(error) => bail!(error.cause()),
        }
        Ok(())
    }
}

/// Returns the value of the `webhook-signature` header.
fn sign_webhook(key: &hmac::Key, id: &str, timestamp: u64, body: &str) -> String {
    let tag = hmac::sign(key, format!("{id}.{timestamp}.{body}").as_bytes());
    format!("v1,{}", STANDARD.encode(tag))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_matches_standard_webhooks_example() {
        let secret = STANDARD.decode("MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
        let key = hmac::Key::new(hmac::HMAC_SHA256, &secret);
        let id = "msg_p5jXN8AQM9LWM0D4loKWxJek";
        let body = r#"{"test": 2432232314}"#;
        let expected = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";
        assert_eq!(sign_webhook(&key, id, 1_614_265_330, body), expected);
    }
}
