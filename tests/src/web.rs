//! A minimal web server for tests to download from, with configurable failures.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

use crate::read_request_head;

/// Describes how the server responds.
#[derive(Clone)]
pub struct WebPage {
    /// The data served at every path.
    pub data: Bytes,
    /// Whether to send a `Content-Length`. If false, the response is chunked.
    pub sends_length: bool,
    /// How many of the first responses are cut off halfway.
    pub cuts: usize,
    /// An error status to return instead of the data.
    pub status: Option<u16>,
    /// A URL to which every request is redirected.
    pub redirect: Option<String>,
}

impl WebPage {
    /// Returns a page that serves `data` with a `Content-Length` and no faults.
    pub fn new(data: impl Into<Bytes>) -> Self {
        Self {
            data: data.into(),
            sends_length: true,
            cuts: 0,
            status: None,
            redirect: None,
        }
    }
}

/// A running web server on loopback. It stops when dropped.
pub struct WebServer {
    /// The port that the server listens on.
    pub port: u16,
    host: &'static str,
    connection_count: Arc<AtomicUsize>,
    task: JoinHandle<()>,
}

impl WebServer {
    /// Starts a server for the given page.
    pub async fn serve(page: WebPage) -> Self {
        Self::serve_on("127.0.0.1", page).await
    }

    /// Starts a server on a loopback address that no test's URI filter allows, so it must never get a connection.
    pub async fn forbidden() -> Self {
        Self::serve_on("127.0.0.2", WebPage::new("secret")).await
    }

    async fn serve_on(host: &'static str, page: WebPage) -> Self {
        let listener = TcpListener::bind((host, 0)).await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let asked = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&asked);
        let task = tokio::spawn(async move {
            while let Ok((connection, _)) = listener.accept().await {
                let number = counter.fetch_add(1, Ordering::SeqCst);
                let page = page.clone();
                // Ignore errors, which only mean that the client disconnected.
                tokio::spawn(async move { drop(serve_connection(connection, page, number).await) });
            }
        });
        Self {
            port,
            host,
            connection_count: asked,
            task,
        }
    }

    /// Returns a URL on this server.
    pub fn url(&self) -> String {
        format!("http://{}:{}/image", self.host, self.port)
    }

    /// Returns the number of connections accepted so far.
    pub fn connection_count(&self) -> usize {
        self.connection_count.load(Ordering::SeqCst)
    }
}

impl Drop for WebServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve_connection(
    mut connection: TcpStream,
    page: WebPage,
    number: usize,
) -> std::io::Result<()> {
    let head = read_request_head(&mut connection).await?.to_lowercase();
    let mut out = String::new();
    if let Some(to) = page.redirect {
        out.push_str(&format!(
            "HTTP/1.1 302 Found\r\nlocation: {to}\r\ncontent-length: 0\r\n\r\n"
        ));
        return connection.write_all(out.as_bytes()).await;
    }
    if let Some(status) = page.status {
        out.push_str(&format!(
            "HTTP/1.1 {status} No\r\ncontent-length: 0\r\n\r\n"
        ));
        return connection.write_all(out.as_bytes()).await;
    }
    let from = head.lines().find_map(|line| {
        line.strip_prefix("range: bytes=")?
            .split('-')
            .next()?
            .parse()
            .ok()
    });
    let total = page.data.len();
    let data = page.data.slice(from.unwrap_or(0)..);
    out.push_str(match from {
        Some(_) => "HTTP/1.1 206 Partial Content\r\n",
        None => "HTTP/1.1 200 OK\r\n",
    });
    if let Some(from) = from {
        let last = total.saturating_sub(1);
        out.push_str(&format!("content-range: bytes {from}-{last}/{total}\r\n"));
    }
    out.push_str("etag: \"one\"\r\nconnection: close\r\n");
    if page.sends_length {
        out.push_str(&format!("content-length: {}\r\n\r\n", data.len()))
    } else {
        out.push_str("transfer-encoding: chunked\r\n\r\n")
    }
    connection.write_all(out.as_bytes()).await?;
    let cut = number < page.cuts;
    let sent = if cut {
        data.slice(..data.len() / 2)
    } else {
        data
    };
    for piece in sent.chunks(64 << 10) {
        if !page.sends_length {
            let size = format!("{:x}\r\n", piece.len());
            connection.write_all(size.as_bytes()).await?;
        }
        connection.write_all(piece).await?;
        if !page.sends_length {
            connection.write_all(b"\r\n").await?;
        }
    }
    if !page.sends_length && !cut {
        connection.write_all(b"0\r\n\r\n").await?;
    }
    connection.shutdown().await
}
