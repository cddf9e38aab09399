//! An HTTP server whose responses a test computes.

use std::{
    collections::HashMap,
    io,
    sync::{Arc, Mutex},
};

use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
};

/// Turns a request's method, target, head and body into a response's status, header line and body.
type Respond = dyn Fn(&str, &str, &str, &[u8]) -> (u16, String, String) + Send + Sync;

/// Serves requests until the test ends, and returns the server's URL. `respond` receives the method and the target, and
/// returns the status and the body. Every response has the line `header`.
pub async fn mock_server(
    header: &'static str,
    respond: impl Fn(&str, &str) -> (u16, String) + Send + Sync + 'static,
) -> String {
    listen(move |method, target, _, _| {
        let (status, body) = respond(method, target);
        (status, header.to_owned(), body)
    })
    .await
}

/// The metadata header and the content of each object, by path.
type Objects = Arc<Mutex<HashMap<String, (String, String)>>>;

/// Starts an S3 server with the bucket `b`, which stores small text objects. Returns its URL and the objects.
pub async fn mock_s3() -> (String, Objects) {
    mock_s3_with_filter(|_, _| true).await
}

/// Like [`mock_s3`], but responds with 503 unless `accepts` returns true for the request's method and access key.
pub async fn mock_s3_with_filter(
    accepts: impl Fn(&str, &str) -> bool + Send + Sync + 'static,
) -> (String, Objects) {
    let objects = Objects::default();
    let stored = Arc::clone(&objects);
    let url = listen(move |method, target, head, body| {
        let empty = |status: u16| (status, "server: mock".to_owned(), String::new());
        let credential = head.split("Credential=").nth(1).unwrap_or_default();
        if !accepts(method, credential.split('/').next().unwrap_or_default()) {
            return empty(503);
        }
        if target.len() <= "/b/".len() || target.contains('?') {
            return empty(200);
        }
        let mut stored = stored.lock().expect("no panic");
        if method == "DELETE" {
            stored.remove(target);
            return empty(204);
        }
        if method == "PUT" {
            let metadata = head
                .lines()
                .find(|line| line.starts_with("x-amz-meta-"))
                .expect("metadata");
            stored.insert(
                target.to_owned(),
                (
                    metadata.to_owned(),
                    String::from_utf8_lossy(body).into_owned(),
                ),
            );
            return empty(200);
        }
        match stored.get(target) {
            Some((metadata, content)) => (200, metadata.clone(), content.clone()),
            None => empty(404),
        }
    });
    (url.await, objects)
}

async fn listen(
    respond: impl Fn(&str, &str, &str, &[u8]) -> (u16, String, String) + Send + Sync + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    let respond: Arc<Respond> = Arc::new(respond);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, Arc::clone(&respond)));
        }
    });
    url
}

async fn serve(stream: TcpStream, respond: Arc<Respond>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await? == 0 {
            return Ok(());
        }
    }
    let length: Option<usize> = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut request_body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut request_body).await?;

    let words: Vec<&str> = head.split(' ').collect();
    let (status, header, body) = respond(words[0], words[1], &head, &request_body);
    let length = body.len();
    let body = if words[0] == "HEAD" {
        ""
    } else {
        body.as_str()
    };
    let response = format!(
        "HTTP/1.1 {status} Mock\r\nconnection: close\r\ncontent-length: {length}\r\n{header}\r\n\r\n{body}"
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}
