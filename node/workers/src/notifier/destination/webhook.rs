//! Posts events to a webhook, signed as the Standard Webhooks specification describes
//! (<https://www.standardwebhooks.com>).
//!
//! Events of different images are sent concurrently. An event waits until the previous one of its image has arrived, and
//! the events without an image wait for each other.

use std::{
    collections::HashSet,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Result, bail};
use aws_lc_rs::hmac;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use glimpse_config::{Config, WebhookConfig};
use glimpse_http::outbound::{FetchError, Outbound, TlsVerification};
use glimpse_registry::events::Event;
use http::{HeaderMap, HeaderValue};

use crate::notifier::destination::{Delivery, message::format_event_json};

/// After this time, [`Webhook::post_events`] starts no further request, so that the worker can record its progress.
const MAX_SEND_TIME: Duration = Duration::from_secs(1);

const MAX_CONCURRENT_REQUESTS: usize = 16;

/// The status with which a receiver refuses a request for its size.
const CONTENT_TOO_LARGE: u16 = 413;
/// A receiver that calls a smaller event too large is misconfigured, and would lose all events if they were dropped.
const MIN_OVERSIZED_BYTES: usize = 16 << 10;

/// One webhook, and the state of the delivery to it.
pub(crate) struct Webhook {
    endpoint: Endpoint,
    /// How many requests may run at once. It starts at 1, grows with each quick success and returns to 1 after a
    /// failure, so that a receiver in trouble gets only the oldest event.
    concurrency: usize,
    /// The IDs of the events that have overtaken an earlier one. The position cannot pass them yet, but a retry of the
    /// earlier one need not repeat them.
    overtakers: HashSet<u128>,
}

/// The receiver's address and the HTTP client for it.
struct Endpoint {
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
            endpoint: Endpoint {
                config: webhook.clone(),
                publisher_id: notifications.publisher_id.clone(),
                timeout: notifications.timeout,
                outbound: Outbound::new(config, tls).with_filter(&notifications.uri_filter),
            },
            concurrency: 1,
            overtakers: HashSet::new(),
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.endpoint.config.name
    }

    pub(crate) async fn post_events(
        &mut self,
        events: &[Event],
        delivery: &mut Delivery,
    ) -> Result<()> {
        let endpoint = &self.endpoint;
        let secret = endpoint.config.signing_key().map_err(anyhow::Error::msg)?;
        let key = hmac::Key::new(hmac::HMAC_SHA256, &secret);
        let is_wanted = |event: &Event| endpoint.config.wants(&event.event_type);

        // A full backlog may have dropped some of the events since the last call.
        let earlier = std::mem::take(&mut self.overtakers);
        let mut waiting = Vec::new();
        for event in events {
            if earlier.contains(&event.id.as_u128()) {
                self.overtakers.insert(event.id.as_u128());
            } else if is_wanted(event) {
                waiting.push(event);
            }
        }

        let begun = Instant::now();
        let mut finished = 0;
        let mut running = FuturesUnordered::new();
        let mut busy_images = HashSet::new();
        let mut result: Result<()> = Ok(());
        loop {
            while let Some(event) = events.get(finished)
                && (!is_wanted(event) || self.overtakers.remove(&event.id.as_u128()))
            {
                delivery.position = event.sequence;
                finished += 1;
            }

            while result.is_ok()
                && begun.elapsed() < MAX_SEND_TIME
                && running.len() < self.concurrency
                && let Some(at) = waiting
                    .iter()
                    .position(|event| !busy_images.contains(&event.image))
            {
                let event = waiting.remove(at);
                busy_images.insert(event.image);
                let posted = endpoint.post_event(event, &key);
                let started = Instant::now();
                running.push(async move { (event, started, posted.await) });
            }

            let Some((event, started, reply)) = running.next().await else {
                return result;
            };
            busy_images.remove(&event.image);
            match reply {
                Ok(Reply::Accepted) => delivery.sent += 1,
                Ok(Reply::TooLarge) => {
                    delivery.record_oversized_event(&endpoint.config.name, event)
                }
                Err(error) => {
                    result = result.and(Err(error));
                    self.concurrency = 1;
                    continue;
                }
            }
            self.overtakers.insert(event.id.as_u128());

            // A receiver may handle one request at a time. Those that wait for it must not reach the timeout.
            if started.elapsed() > endpoint.timeout / 4 {
                self.concurrency = self.concurrency.div_ceil(2);
            } else if result.is_ok() {
                self.concurrency = MAX_CONCURRENT_REQUESTS.min(self.concurrency + 1);
            }
        }
    }
}

/// A response after which the event is not sent again.
enum Reply {
    Accepted,
    TooLarge,
}

impl Endpoint {
    async fn post_event(&self, event: &Event, key: &hmac::Key) -> Result<Reply> {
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
            Ok(()) => Ok(Reply::Accepted),
            Err(FetchError::Status(CONTENT_TOO_LARGE)) if is_large => Ok(Reply::TooLarge),
            Err(FetchError::Status(status)) => {
                bail!("the receiver responded with status {status}");
            }
            Err(error) => bail!(error.cause()),
        }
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
