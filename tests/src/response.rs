//! A fully read HTTP response, with helpers for assertions.

use bytes::Bytes;
use reqwest::header::HeaderMap;
use serde_json::Value;

/// The status, headers and body of an HTTP response.
#[derive(Debug, Clone)]
pub struct TestResponse {
    /// The request's method and path, shown in failure messages.
    pub request_line: String,
    /// The status code.
    pub status: u16,
    /// The headers.
    pub headers: HeaderMap,
    /// The whole body.
    pub body: Bytes,
}

impl TestResponse {
    /// Returns the response if it has the given status. Otherwise fails the test and prints the body.
    #[track_caller]
    pub fn expect(self, status: u16) -> Self {
        assert_eq!(
            self.status,
            status,
            "{} answered {}: {}",
            self.request_line,
            self.status,
            self.text()
        );
        self
    }

    /// The body as JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        match serde_json::from_slice(&self.body) {
            Ok(value) => value,
            Err(error) => panic!("{}: not JSON ({error}): {}", self.request_line, self.text()),
        }
    }

    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the first value of the named header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// Returns the string stored under `key` in the JSON body.
    #[track_caller]
    pub fn field(&self, key: &str) -> String {
        match self.json().get(key).and_then(Value::as_str) {
            Some(text) => text.to_owned(),
            None => panic!("{}: no string {key} in {}", self.request_line, self.text()),
        }
    }

    /// Returns the `id` of each object in the array stored under `key` in the JSON body.
    #[track_caller]
    pub fn ids(&self, key: &str) -> Vec<String> {
        let json = self.json();
        let Some(rows) = json.get(key).and_then(Value::as_array) else {
            panic!("{}: no array {key} in {}", self.request_line, self.text());
        };
        rows.iter()
            .map(|row| row["id"].as_str().unwrap_or_default().to_owned())
            .collect()
    }
}

/// Fails the test and prints `text` unless it contains `part`.
#[track_caller]
pub fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in: {text}");
}
