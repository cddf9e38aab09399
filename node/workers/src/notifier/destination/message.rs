//! Formats an event as oslo.messaging's notification.

use glimpse_base::{Timestamp, timestamp};
use glimpse_registry::events::Event;
use serde_json::{Value, json};
use uuid::Uuid;

/// Returns the message as JSON. Driver `messaging` and webhooks send it as it is.
pub(crate) fn format_event_json(event: &Event, publisher_id: &str, unique_id: Uuid) -> String {
    format!(
        concat!(
            r#"{{"message_id":"{}","publisher_id":{},"event_type":{},"priority":"{}","#,
            r#""payload":{},"timestamp":"{}","_unique_id":"{}"}}"#,
        ),
        event.id,
        Value::from(publisher_id),
        Value::from(event.event_type.as_str()),
        event.priority.as_str(),
        event.payload,
        format_python_datetime(event.time),
        unique_id.simple(),
    )
}

/// Wraps a message in the envelope of driver `messagingv2`.
pub(crate) fn wrap_in_oslo_envelope(message: &str) -> String {
    json!({"oslo.version": "2.0", "oslo.message": message}).to_string()
}

/// Formats a time as Python prints a `datetime` in UTC: `2026-01-31 23:59:59.000250`.
fn format_python_datetime(time: Timestamp) -> String {
    let text = timestamp::text(time).replace('T', " ");
    format!("{}.{:06}", text.trim_end_matches('Z'), time.0 % 1_000_000)
}

#[cfg(test)]
mod tests {
    use glimpse_registry::events::Priority;

    use super::*;

    #[test]
    fn oslo_envelope_holds_event_as_json_string() {
        let event = Event {
            sequence: 1,
            id: "0a1b2c3d-0000-4000-8000-00000000000f".parse().unwrap(),
            time: Timestamp(86_400_000_250),
            event_type: "image.upload".to_owned(),
            priority: Priority::Error,
            image: None,
            payload: r#""the store is full""#.to_owned(),
        };
        let envelope =
            wrap_in_oslo_envelope(&format_event_json(&event, "a \"quoted\" host", event.id));
        let envelope: Value = serde_json::from_str(&envelope).unwrap();
        assert_eq!(envelope["oslo.version"], "2.0");
        let message: Value =
            serde_json::from_str(envelope["oslo.message"].as_str().unwrap()).unwrap();
        let expected = json!({
            "message_id": "0a1b2c3d-0000-4000-8000-00000000000f",
            "_unique_id": "0a1b2c3d00004000800000000000000f",
            "publisher_id": "a \"quoted\" host",
            "event_type": "image.upload",
            "priority": "ERROR",
            "payload": "the store is full",
            "timestamp": "1970-01-02 00:00:00.000250",
        });
        assert_eq!(message, expected);
    }
}
