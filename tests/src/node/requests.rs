//! Sends requests to a running node: creates clients, opens stalled transfers and reads metrics.

use super::Node;
use crate::{Client, Persona, RawConnection, eventually};

impl Node {
    /// `host:port` of the Image API.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.api)
    }

    /// The base URL of the Image API.
    pub fn url(&self) -> String {
        format!("http://{}", self.address())
    }

    /// Returns an anonymous Image API client.
    pub fn client(&self) -> Client {
        Client::new(&self.url())
    }

    /// Returns an anonymous client of the raw view.
    pub fn raw_view_client(&self) -> Client {
        Client::new(&format!("http://{}/raw", self.address()))
    }

    /// Returns an Image API client that identifies itself as `persona`.
    pub fn client_of(&self, persona: &Persona) -> Client {
        self.client().as_persona(persona)
    }

    /// Opens a connection to the Image API and sends `bytes` verbatim.
    pub async fn send_raw(&self, bytes: impl AsRef<[u8]>) -> RawConnection {
        let mut connection = RawConnection::connect(&self.address()).await;
        connection.send(bytes).await;
        connection
    }

    /// Starts an upload of `length` bytes that stalls after the first three, and waits until the image is `saving`.
    pub async fn stalled_upload(&self, id: &str, length: usize) -> RawConnection {
        let connection = self
            .send_raw(format!(
                "PUT /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\n\
                 content-type: application/octet-stream\r\ncontent-length: {length}\r\n\r\nabc"
            ))
            .await;
        self.client().wait_for_status(id, "saving").await;
        connection
    }

    /// Starts a download and reads only the response headers. The download stalls if the image is larger than the
    /// socket buffers.
    pub async fn stalled_download(&self, id: &str) -> RawConnection {
        let mut connection = self
            .send_raw(format!(
                "GET /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\n\r\n"
            ))
            .await;
        let head = connection.read_head().await.unwrap_or_default();
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
        connection
    }

    /// Returns the number of transfers that wait for `reason`: `upload_limit`, `download_limit` or `overload`.
    pub async fn waiting_transfers(&self, reason: &str) -> usize {
        self.metric_with_labels("http_waiting_transfers", &[reason])
            .await as usize
    }

    /// Waits until exactly `count` transfers wait for `reason`.
    pub async fn wait_for_queue(&self, reason: &str, count: usize) {
        eventually(
            &format!("{count} transfers wait for {reason}"),
            || async move { (self.waiting_transfers(reason).await == count).then_some(()) },
        )
        .await;
    }

    /// `host:port` of the admin listener.
    pub fn admin_address(&self) -> String {
        format!("127.0.0.1:{}", self.admin)
    }

    /// The base URL of the admin listener.
    pub fn admin_url(&self) -> String {
        format!("http://{}", self.admin_address())
    }

    /// A client of the admin listener that sends no token.
    pub fn anonymous_admin(&self) -> Client {
        Client::new(&self.admin_url())
    }

    /// A client of the admin listener. It sends the admin token if the node has created one by now.
    pub fn admin(&self) -> Client {
        let client = self.anonymous_admin();
        let token =
            std::fs::read_to_string(self.setup.data_dir().join("ADMIN_TOKEN")).unwrap_or_default();
        // A test may have damaged the file.
        match token.trim() {
            token if token.len() == 64 && token.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                client.with_header("authorization", &format!("Bearer {token}"))
            }
            _ => client,
        }
    }

    /// Returns the sum of a metric over all its series, or 0 if the metric is absent.
    pub async fn metric(&self, name: &str) -> f64 {
        self.metric_with_labels(name, &[]).await
    }

    /// Waits until the value that [`Node::metric`] returns satisfies `wanted`.
    pub async fn wait_for_metric(&self, name: &str, wanted: impl Fn(f64) -> bool) {
        eventually(&format!("another value of {name}"), async || {
            wanted(self.metric(name).await).then_some(())
        })
        .await;
    }

    /// Waits until `/ready` returns 503 with `cause` among its reasons.
    pub async fn wait_until_unready(&self, cause: &str) {
        eventually(&format!("/ready says: {cause}"), async || {
            let ready = self.admin().call("GET", "/ready").try_send().await.ok()?;
            (ready.status == 503 && ready.text().contains(cause)).then_some(())
        })
        .await;
    }

    /// Waits until the admin listener's `/status` contains `text`.
    pub async fn wait_for_status_text(&self, text: &str) {
        eventually(&format!("/status says: {text}"), async || {
            let status = self.admin().call("GET", "/status").try_send().await.ok()?;
            status.text().contains(text).then_some(())
        })
        .await;
    }

    /// Returns the sum of a metric over the series that have all the given label values.
    pub async fn metric_with_labels(&self, name: &str, labels: &[&str]) -> f64 {
        let text = self.admin().get("/metrics").await.expect(200).text();
        let mut sum = 0.0;
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let Some((series, value)) = line.rsplit_once(' ') else {
                continue;
            };
            let has = |label| series.contains(&format!("\"{label}\""));
            if series.split('{').next() == Some(name) && labels.iter().all(has) {
                sum += value.parse::<f64>().unwrap_or(0.0);
            }
        }
        sum
    }
}
