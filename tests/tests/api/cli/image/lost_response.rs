//! Tests an upload that succeeds without the command learning of it.

use std::{
    fs, io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use glimpse_tests::command;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use super::ImageCli;

/// Starts a proxy in front of the node, and returns its URL. `filter` replaces each piece of a response, and closes the
/// connection by returning `None`.
async fn start_proxy(
    cli: &ImageCli,
    filter: impl Fn(&str) -> Option<&str> + Clone + Send + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let address = cli.node.address();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(forward(stream, address.clone(), filter.clone()));
        }
    });
    url
}

async fn forward(
    mut client: TcpStream,
    address: String,
    filter: impl Fn(&str) -> Option<&str>,
) -> io::Result<()> {
    let mut server = TcpStream::connect(address).await?;
    let mut request = vec![0; 4096];
    let mut response = vec![0; 4096];
    loop {
        tokio::select! {
            count = client.read(&mut request) => match count? {
                0 => return Ok(()),
                count => server.write_all(&request[..count]).await?,
            },
            count = server.read(&mut response) => match filter(str::from_utf8(&response[..count?]).unwrap()) {
                None | Some("") => return Ok(()),
                Some(piece) => client.write_all(piece.as_bytes()).await?,
            },
        }
    }
}

#[tokio::test]
async fn upload_whose_response_is_lost_keeps_its_image() {
    let cli = ImageCli::new().await;
    let url = start_proxy(&cli, |piece| {
        Some(piece).filter(|piece| !piece.starts_with("HTTP/1.1 204"))
    })
    .await;

    fs::write(cli.path("disk"), "data").unwrap();
    let args = ["image", "upload", "-", "--name=a", "--disk-format=raw"];
    let mut upload = command(cli.folder.path(), &args, &cli.environment(&url));
    upload.stdin(fs::File::open(cli.path("disk")).unwrap());
    let output = upload.output().await.unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");

    let client = cli.node.client();
    let ids = client.list_all("").await;
    assert_eq!(ids.len(), 1, "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains(&ids[0]));
    assert_eq!(client.download(&ids[0]).await.text(), "data");
}

#[tokio::test]
async fn unreadable_file_does_not_delete_its_uploaded_image() {
    let cli = ImageCli::new().await;
    let file = cli.path("disk.raw");
    fs::write(&file, "data").unwrap();

    // The first run cannot read the active image's record. When the second run has read it, the file is cut short.
    let is_second_run = Arc::new(AtomicBool::new(false));
    let url = start_proxy(&cli, move |piece| {
        if !piece.contains("\"active\"") {
            return Some(piece);
        }
        if !is_second_run.swap(true, Ordering::SeqCst) {
            return Some("HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n");
        }
        fs::write(&file, "").unwrap();
        Some(piece)
    })
    .await;

    for expected in ["uploaded but not verified", "was kept"] {
        let output = cli.run_at(&url, &["image", "upload", "disk.raw"]).await;
        output.assert_printed(1, expected);
    }
    let client = cli.node.client();
    let ids = client.list_all("").await;
    assert_eq!(client.download(&ids[0]).await.text(), "data");
}
