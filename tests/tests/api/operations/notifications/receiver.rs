//! A webhook receiver on loopback that records every request.

use std::{collections::BTreeMap, io, sync::Arc};

use aws_lc_rs::hmac;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use glimpse_tests::{MockRequest, eventually};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::{
    io::{AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    task::{JoinHandle, JoinSet},
};
use toml::Table;

const KEY: &[u8] = b"the signing key of the test receiver";

pub(super) fn secret() -> String {
    format!("whsec_{}", STANDARD.encode(KEY))
}

/// How the receiver responds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Reply {
    Status(u16),
    /// Status 200, with a body that never ends.
    EndlessBody,
    Nothing,
    /// No response to a request that contains this text, and status 204 to the others.
    NothingTo(&'static str),
}

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) path: String,
    pub(super) headers: BTreeMap<String, String>,
    pub(super) body: String,
    pub(super) reply: Reply,
}

impl Request {
    pub(super) fn message(&self) -> Value {
        serde_json::from_str(&self.body).unwrap()
    }

    pub(super) fn is_signed(&self) -> bool {
        let id = &self.headers["webhook-id"];
        let time = &self.headers["webhook-timestamp"];
        let signed = format!("{id}.{time}.{}", self.body);
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, KEY), signed.as_bytes());
        self.headers["webhook-signature"] == format!("v1,{}", STANDARD.encode(tag))
    }
}

struct State {
    reply: Reply,
    requests: Vec<Request>,
}

/// A running receiver. It stops when dropped.
pub(super) struct Receiver {
    port: u16,
    state: Arc<Mutex<State>>,
    task: JoinHandle<()>,
}

impl Receiver {
    pub(super) async fn start(reply: Reply) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let requests = Vec::new();
        let state = Arc::new(Mutex::new(State { reply, requests }));
        let shared = Arc::clone(&state);
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                connections.spawn(serve(BufReader::new(socket), Arc::clone(&shared)));
            }
        });
        Self { port, state, task }
    }

    /// Returns a `[[notifications.webhooks]]` entry for this receiver.
    pub(super) fn webhook(&self, name: &str) -> Table {
        let url = format!("http://127.0.0.1:{}/hook?token=hunter2", self.port);
        let keys = [
            ("name", name.to_owned()),
            ("url", url),
            ("secret", secret()),
        ];
        keys.into_iter()
            .map(|(key, value)| (key.to_owned(), toml::Value::String(value)))
            .collect()
    }

    pub(super) fn set_reply(&self, reply: Reply) {
        self.state.lock().reply = reply;
    }

    pub(super) fn requests(&self) -> Vec<Request> {
        self.state.lock().requests.clone()
    }

    pub(super) async fn wait_for_requests(&self, count: usize) -> Vec<Request> {
        eventually("requests to a webhook", async || {
            Some(self.requests()).filter(|all| all.len() >= count)
        })
        .await
    }

    /// Waits for `count` different messages that got status 204. Returns them in order, each as its event type and the
    /// name in its payload.
    pub(super) async fn wait_for_events(&self, count: usize) -> Vec<String> {
        eventually("events at a webhook", async || {
            let mut ids = Vec::new();
            let mut events = Vec::new();
            for request in self.requests() {
                let (id, message) = (&request.headers["webhook-id"], request.message());
                if request.reply == Reply::Status(204) && !ids.contains(id) {
                    ids.push(id.clone());
                    let kind = message["event_type"].as_str().unwrap();
                    let name = message["payload"]["name"].as_str().unwrap_or_default();
                    events.push(format!("{kind} {name}"));
                }
            }
            (events.len() >= count).then_some(events)
        })
        .await
    }

    /// Like [`Self::wait_for_events`], but sorts the events, because those of different images have no order.
    pub(super) async fn wait_for_sorted_events(&self, count: usize) -> Vec<String> {
        let mut events = self.wait_for_events(count).await;
        events.sort();
        events
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(mut socket: BufReader<TcpStream>, state: Arc<Mutex<State>>) -> io::Result<()> {
    loop {
        let request = MockRequest::read(&mut socket).await?;
        let body = String::from_utf8(request.body).unwrap();
        let mut reply = state.lock().reply;
        if matches!(reply, Reply::NothingTo(text) if !body.contains(text)) {
            reply = Reply::Status(204);
        }
        state.lock().requests.push(Request {
            path: request.path,
            headers: request.headers,
            body,
            reply,
        });
        match reply {
            Reply::Status(status) => {
                let response = format!(
                    "HTTP/1.1 {status} Any\r\nlocation: /moved\r\ncontent-length: 0\r\n\r\n"
                );
                socket.write_all(response.as_bytes()).await?;
            }
            Reply::EndlessBody => {
                socket.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
                loop {
                    socket.write_all(&[b'x'; 4096]).await?;
                }
            }
            Reply::Nothing | Reply::NothingTo(_) => {}
        }
    }
}
