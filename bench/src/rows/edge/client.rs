//! Test images with self-verifying content, and a single-connection HTTP client that verifies every byte it downloads.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    sync::Barrier,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use crate::{api::Api, harness::Content};

/// Number of bytes generated or verified at a time.
const PIECE: u64 = 256 << 10;

/// Socket timeout. It is long because a download must survive the outage of its link.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone)]
pub(super) struct EdgeImage {
    pub(super) id: String,
    pub(super) size: u64,
    content: Content,
}

impl EdgeImage {
    /// Creates an image record with unique content, without uploading the data.
    pub(super) fn create(api: Api, size: u64) -> Result<Self> {
        Ok(Self {
            id: api.create("object")?,
            size,
            content: Content(uuid::Uuid::new_v4().as_u64_pair().0),
        })
    }

    pub(super) fn path(&self) -> String {
        format!("/v2/images/{}/file", self.id)
    }

    /// Fails unless `bytes` match the image's content at `offset`.
    pub(super) fn check(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        let wrong = self.content.count_mismatches(offset, bytes);
        ensure!(wrong == 0, "{wrong} WRONG BYTES from {offset} on");
        Ok(())
    }

    /// Writes the image's content to a file and syncs it, so that writeback does not disturb a measurement.
    pub(super) fn save(&self, path: &Path) -> Result<()> {
        let mut file = File::create(path)?;
        self.write(&mut file)?;
        Ok(file.sync_all()?)
    }

    fn write(&self, to: &mut impl Write) -> Result<()> {
        self.for_each_piece(|offset, piece| {
            self.content.fill(offset, piece);
            Ok(to.write_all(piece)?)
        })
    }

    fn for_each_piece(&self, mut each: impl FnMut(u64, &mut [u8]) -> Result<()>) -> Result<()> {
        let mut room = vec![0; PIECE as usize];
        let mut offsets = (0..self.size).step_by(room.len());
        offsets.try_for_each(|at| each(at, &mut room[..PIECE.min(self.size - at) as usize]))
    }
}

pub(crate) struct VerifyingClient {
    stream: BufReader<TcpStream>,
    /// Header lines that are sent with every request.
    headers: String,
}

impl VerifyingClient {
    /// Connects to a server on the loopback interface.
    pub(crate) fn from_api(api: Api) -> Result<Self> {
        Self::connect(api.address(), api.headers)
    }

    pub(super) fn connect(address: SocketAddr, headers: &str) -> Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(SOCKET_TIMEOUT))?;
        stream.set_write_timeout(Some(SOCKET_TIMEOUT))?;
        Ok(Self {
            stream: BufReader::new(stream),
            headers: format!("Host: {address}\r\n{headers}"),
        })
    }

    /// Requests `path`, which must have `size` bytes, and returns the response body. The caller must verify the data.
    fn start_download(mut self, path: &str, size: u64) -> Result<io::Take<BufReader<TcpStream>>> {
        self.send_request("GET", path, "")?;
        self.read_response("200", size)?;
        Ok(self.stream.take(size))
    }

    /// Downloads and verifies the whole image, and returns the seconds taken.
    pub(super) fn download(self, image: &EdgeImage) -> Result<f64> {
        self.download_together(image, &Barrier::new(1))
    }

    /// Like [`Self::download`], but waits at `started` between the response's headers and its body.
    pub(super) fn download_together(self, image: &EdgeImage, started: &Barrier) -> Result<f64> {
        let begun = Instant::now();
        let body = self.start_download(&image.path(), image.size);
        started.wait();
        let mut body = body?;
        image.for_each_piece(|offset, piece| {
            let read = body.read_exact(piece);
            read.with_context(|| format!("the download broke after {offset} bytes"))?;
            image.check(offset, piece)
        })?;
        Ok(begun.elapsed().as_secs_f64())
    }

    /// Uploads the image's content.
    pub(super) fn upload(mut self, image: &EdgeImage) -> Result<()> {
        let size = image.size;
        let lines = format!("Content-Type: application/octet-stream\r\nContent-Length: {size}\r\n");
        self.send_request("PUT", &image.path(), &lines)?;
        image.write(self.stream.get_mut())?;
        self.read_response("204", 0).map(drop)
    }

    /// Reads a range into `into` and returns the response headers in lower case. The caller must verify the data.
    pub(super) fn read_range(
        &mut self,
        image: &EdgeImage,
        offset: u64,
        into: &mut [u8],
    ) -> Result<String> {
        let length = into.len() as u64;
        let range = format!("Range: bytes={offset}-{}\r\n", offset + length - 1);
        self.send_request("GET", &image.path(), &range)?;
        let head = self.read_response("206", length)?;
        self.stream.read_exact(into)?;
        Ok(head)
    }

    /// Posts a JSON `body` to `path` and discards the response, whose status must be 200.
    pub(crate) fn post(&mut self, path: &str, body: &str) -> Result<()> {
        let lines = format!(
            "Content-Type: application/json\r\nContent-Length: {}\r\n",
            body.len()
        );
        self.send_request("POST", path, &lines)?;
        self.stream.get_mut().write_all(body.as_bytes())?;
        let head = self.read_response("200", 0)?;
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length:"));
        let length: usize = length
            .context("a response without Content-Length")?
            .trim()
            .parse()?;
        Ok(self.stream.read_exact(&mut vec![0; length])?)
    }

    fn send_request(&mut self, method: &str, path: &str, more: &str) -> Result<()> {
        let head = format!("{method} {path} HTTP/1.1\r\n{}{more}\r\n", self.headers);
        Ok(self.stream.get_mut().write_all(head.as_bytes())?)
    }

    fn read_response(&mut self, status: &str, length: u64) -> Result<String> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.stream.read_line(&mut head)? == 0 {
                let broken = io::Error::from(io::ErrorKind::UnexpectedEof);
                return Err(broken).context("the connection ended without an answer");
            }
        }
        head.make_ascii_lowercase();
        let is_as_long = length == 0 || head.contains(&format!("\ncontent-length: {length}\r"));
        ensure!(
            head.split(' ').nth(1) == Some(status) && is_as_long,
            "{status} with {length} bytes was due, and this came: {head}"
        );
        Ok(head)
    }
}
