//! A client that repeats one request on one connection.

use bytes::Bytes;
use glimpse_tests::{Node, Persona, RawConnection, random_bytes};
use serde_json::{Value, json};

pub(super) const MIB: usize = 1 << 20;

/// The range that a [`Reader`] asks for unless a test chooses another.
pub(super) const RANGE: &str = "bytes=100-4195";

/// Creates an image of `owner`'s and reads it into the cache. Its second chunk is all zeros, and its fourth is short.
pub(super) async fn warm_image(node: &Node, owner: &Persona, attributes: Value) -> (String, Bytes) {
    let mut data = random_bytes(3 * MIB + 1000, 5).to_vec();
    data[MIB..2 * MIB].fill(0);
    let client = node.client_of(owner);
    let data = Bytes::from(data);
    let id = client.create_active(attributes, data.clone()).await;
    assert!(client.download(&id).await.expect(200).body == data);
    (id, data)
}

/// Creates a warm image on a node without authentication.
pub(super) async fn any_image(node: &Node) -> (String, Bytes) {
    warm_image(node, &Persona::admin(), json!({})).await
}

pub(super) struct Response {
    pub(super) status: u16,
    pub(super) head: String,
    pub(super) body: Vec<u8>,
}

impl Response {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.head.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    pub(super) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }
}

pub(super) struct Reader {
    pub(super) connection: RawConnection,
    path: String,
    /// The header lines after `Host` and `Range`.
    pub(super) headers: String,
}

/// Returns the header lines that identify `persona`.
pub(super) fn identity_headers(persona: &Persona) -> String {
    let headers = persona.headers().into_iter();
    let lines: Vec<_> = headers
        .map(|(name, value)| format!("{name}: {value}\r\n"))
        .collect();
    lines.concat()
}

impl Reader {
    /// Connects to read ranges of an image.
    pub(super) async fn for_download(node: &Node, id: &str, headers: &str) -> Self {
        Self::for_show(node, &format!("{id}/file"), headers).await
    }

    /// Connects to show an image.
    pub(super) async fn for_show(node: &Node, id: &str, headers: &str) -> Self {
        Self {
            connection: RawConnection::connect(&node.address()).await,
            path: format!("/v2/images/{id}"),
            headers: headers.to_owned(),
        }
    }

    /// Returns the text of a request. A show ignores `range`.
    pub(super) fn request(&self, range: &str) -> String {
        let range = if self.path.ends_with("/file") {
            format!("Range: {range}\r\n")
        } else {
            String::new()
        };
        format!(
            "GET {} HTTP/1.1\r\nHost: a\r\n{range}{}\r\n",
            self.path, self.headers
        )
    }

    pub(super) async fn receive(&mut self) -> Response {
        let head = self.connection.read_head().await.expect("a response");
        let mut response = Response {
            status: head[9..12].parse().unwrap(),
            head,
            body: Vec::new(),
        };
        let length = response
            .header("content-length")
            .map_or(0, |text| text.parse().unwrap());
        response.body = self.connection.read_body(length).await;
        response
    }

    pub(super) async fn exchange(&mut self, request: &str) -> Response {
        assert!(self.connection.send(request).await);
        self.receive().await
    }

    pub(super) async fn range(&mut self, range: &str) -> Response {
        let request = self.request(range);
        self.exchange(&request).await
    }

    pub(super) async fn get(&mut self) -> Response {
        self.range(RANGE).await
    }

    /// Sends the request, and checks that it succeeds.
    pub(super) async fn get_ok(&mut self) -> Response {
        let response = self.get().await;
        assert!(matches!(response.status, 200 | 206), "{}", response.head);
        response
    }
}

/// Waits until the node has no API connection.
pub(super) async fn wait_for_no_connection(node: &Node) {
    node.wait_for_metric("http_connections", |value| value == 0.0)
        .await;
}
