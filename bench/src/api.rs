//! A minimal blocking client for the Image API calls that set up a benchmark. It uses only `std::net` and opens one
//! connection per request.

use std::{
    fs::File,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

/// An HTTP endpoint on the loopback interface, with the credentials to send to it. It is usually an Image API, but can
/// be another server such as nginx.
#[derive(Clone, Copy)]
pub(crate) struct Api {
    pub(crate) port: u16,
    /// Header lines that identify the caller, sent with every request. Each ends in CRLF.
    pub(crate) headers: &'static str,
}

impl Api {
    /// Returns the endpoint on `port`, without credentials.
    pub(crate) const fn from_port(port: u16) -> Self {
        Self { port, headers: "" }
    }

    pub(crate) fn address(self) -> SocketAddr {
        ([127, 0, 0, 1], self.port).into()
    }

    /// Returns a copy of this endpoint that sends `headers` with every request. The string is leaked, which is
    /// acceptable because there are few of them.
    pub(crate) fn with_headers(self, headers: String) -> Self {
        Self {
            headers: headers.leak(),
            ..self
        }
    }

    /// Creates a queued raw image and returns its ID.
    pub(crate) fn create(self, name: &str) -> Result<String> {
        self.create_as(name, "raw")
    }

    /// Creates a queued image with the given disk format and returns its ID.
    pub(crate) fn create_as(self, name: &str, format: &str) -> Result<String> {
        let body =
            json!({"name": name, "disk_format": format, "container_format": "bare"}).to_string();
        let answer = self.call("POST", "/v2/images", "application/json", body.as_bytes())?;
        let image: Value = serde_json::from_slice(&answer)?;
        Ok(image["id"]
            .as_str()
            .context("no id in the answer")?
            .to_owned())
    }

    pub(crate) fn get(self, path: &str) -> Result<Value> {
        Ok(serde_json::from_slice(&self.call(
            "GET",
            path,
            "application/json",
            b"",
        )?)?)
    }

    pub(crate) fn get_bytes(self, path: &str) -> Result<Vec<u8>> {
        self.call("GET", path, "", b"")
    }

    /// Reads one metric from a node's admin endpoint. `name` includes the labels, if any.
    pub(crate) fn metric(self, name: &str) -> Result<f64> {
        let all = String::from_utf8(self.get_bytes("/metrics")?)?;
        let line = all
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(line.with_context(|| format!("no metric {name}"))?.parse()?)
    }

    pub(crate) fn delete(self, id: &str) -> Result<()> {
        self.call("DELETE", &format!("/v2/images/{id}"), "", b"")
            .map(drop)
    }

    /// Uploads a file as the data of an image.
    pub(crate) fn upload(self, id: &str, file: &Path) -> Result<()> {
        let mut file = File::open(file)?;
        let length = file.metadata()?.len();
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        write!(
            stream,
            "PUT /v2/images/{id}/file HTTP/1.1\r\nHost: 127.0.0.1:{}\r\n{}Connection: close\r\nContent-Type: application/octet-stream\r\nContent-Length: {length}\r\n\r\n",
            self.port, self.headers
        )?;
        std::io::copy(&mut file, &mut stream)?;
        read_response(stream).map(drop)
    }

    /// Starts a `web-download` import from `url` and waits until the image is active.
    pub(crate) fn web_download(self, id: &str, url: &str) -> Result<()> {
        let body = json!({"method": {"name": "web-download", "uri": url}}).to_string();
        let path = format!("/v2/images/{id}/import");
        self.call("POST", &path, "application/json", body.as_bytes())?;
        let begun = Instant::now();
        let mut last = Value::Null;
        while begun.elapsed() < Duration::from_secs(900) {
            // Frequent requests would slow down a long import, most of all in Glance.
            let pause = (begun.elapsed() / 50).max(Duration::from_millis(5));
            last = self.get(&format!("/v2/images/{id}"))?;
            match last["status"].as_str() {
                Some("active") => return Ok(()),
                Some("importing") => std::thread::sleep(pause),
                // An image is also `queued` after a failed import, so keep waiting only if its task has not failed.
                Some("queued") if self.last_task(id)? != "failure" => {
                    std::thread::sleep(pause);
                }
                _ => break,
            }
        }
        let tasks = self.get(&format!("/v2/images/{id}/tasks"))?;
        bail!("the import did not end well: {last} {tasks}")
    }

    /// Returns the status of the first task listed for the image, or an empty string if there is none.
    fn last_task(self, id: &str) -> Result<String> {
        let tasks = self.get(&format!("/v2/images/{id}/tasks"))?;
        let status = tasks["tasks"][0]["status"].as_str();
        Ok(status.unwrap_or_default().to_owned())
    }

    fn call(self, method: &str, path: &str, kind: &str, body: &[u8]) -> Result<Vec<u8>> {
        Ok(self.exchange(method, path, kind, body)?.1)
    }

    /// Sends a request and returns the response headers (with the status line) and body. Fails unless the status is
    /// 2xx.
    pub(crate) fn exchange(
        self,
        method: &str,
        path: &str,
        kind: &str,
        body: &[u8],
    ) -> Result<(String, Vec<u8>)> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        let mut head = format!(
            "{method} {path} HTTP/1.1\r\nHost: 127.0.0.1:{}\r\n{}Connection: close\r\n",
            self.port, self.headers
        );
        if !body.is_empty() {
            head += &format!("Content-Type: {kind}\r\nContent-Length: {}\r\n", body.len());
        }
        stream.write_all(format!("{head}\r\n").as_bytes())?;
        stream.write_all(body)?;
        read_response(stream).with_context(|| format!("{method} {path}"))
    }
}

fn read_response(mut stream: TcpStream) -> Result<(String, Vec<u8>)> {
    let mut all = Vec::new();
    stream.read_to_end(&mut all)?;
    let end = all
        .windows(4)
        .position(|w| w == b"\r\n\r\n")
        .context("an answer without a head")?
        + 4;
    let body = all.split_off(end);
    let head = String::from_utf8_lossy(&all).into_owned();
    if !head.split(' ').nth(1).is_some_and(|s| s.starts_with('2')) {
        bail!(
            "{}: {}",
            head.lines().next().unwrap_or(""),
            String::from_utf8_lossy(&body)
        );
    }
    Ok((head, body))
}
