//! An HTTP server whose responses a test computes.

use std::{io, sync::Arc};

use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
};

type Respond = dyn Fn(&str, &str) -> (u16, String) + Send + Sync;

/// Serves requests until the test ends, and returns the server's URL. `respond` receives the method and the target, and
/// returns the status and the body. Every response has the line `header`.
pub async fn mock_server(
    header: &'static str,
    respond: impl Fn(&str, &str) -> (u16, String) + Send + Sync + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    let respond: Arc<Respond> = Arc::new(respond);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, header, Arc::clone(&respond)));
        }
    });
    url
}

async fn serve(stream: TcpStream, header: &'static str, respond: Arc<Respond>) -> io::Result<()> {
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
    let (status, body) = respond(words[0], words[1]);
    let length = body.len();
    let response = format!(
        "HTTP/1.1 {status} Mock\r\nconnection: close\r\ncontent-length: {length}\r\n{header}\r\n\r\n{body}"
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}
