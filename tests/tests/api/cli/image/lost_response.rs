//! Tests an upload that succeeds without the command learning of it.

use std::{fs, io};

use glimpse_tests::command;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use super::ImageCli;

/// Forwards a connection, and closes it instead of forwarding a 204 response.
async fn forward_until_no_content(mut client: TcpStream, address: String) -> io::Result<()> {
    let mut server = TcpStream::connect(address).await?;
    let mut request = vec![0; 4096];
    let mut response = vec![0; 4096];
    loop {
        tokio::select! {
            count = client.read(&mut request) => match count? {
                0 => return Ok(()),
                count => server.write_all(&request[..count]).await?,
            },
            count = server.read(&mut response) => match count? {
                0 => return Ok(()),
                _ if response.starts_with(b"HTTP/1.1 204") => return Ok(()),
                count => client.write_all(&response[..count]).await?,
            },
        }
    }
}

#[tokio::test]
async fn upload_whose_response_is_lost_keeps_its_image() {
    let cli = ImageCli::new().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let address = cli.node.address();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(forward_until_no_content(stream, address.clone()));
        }
    });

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
