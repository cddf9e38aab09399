//! A minimal NBD client for tests. It can send arbitrary bytes, and panics on any reply that violates the protocol.

use std::{path::Path, time::Duration};

use bytes::{Buf as _, BufMut as _};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpStream, UnixStream},
    time::timeout,
};

pub const EXPORT_NAME: u32 = 1;
pub const ABORT: u32 = 2;
pub const LIST: u32 = 3;
pub const INFO: u32 = 6;
pub const GO: u32 = 7;
pub const STRUCTURED: u32 = 8;
pub const LIST_CONTEXTS: u32 = 9;
pub const SET_CONTEXTS: u32 = 10;

pub const ACK: u32 = 1;
pub const UNSUPPORTED: u32 = (1 << 31) + 1;
pub const INVALID: u32 = (1 << 31) + 3;
pub const UNKNOWN: u32 = (1 << 31) + 6;

pub const READ: u16 = 0;
pub const WRITE: u16 = 1;
pub const DISCONNECT: u16 = 2;
pub const CACHE: u16 = 5;
pub const STATUS: u16 = 7;

pub const DONT_FRAGMENT: u16 = 4;
pub const ONE_EXTENT: u16 = 8;

pub const EPERM: u32 = 1;
pub const EIO: u32 = 5;
pub const EINVAL: u32 = 22;

const READ_TIMEOUT: Duration = Duration::from_secs(60);

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

pub struct NbdClient(Box<dyn Stream>);

/// One part of a reply.
#[derive(Debug, PartialEq, Eq)]
pub enum ReplyPart {
    Data(u64, Vec<u8>),
    Hole(u64, u32),
    /// Block status extents, as pairs of length and flags.
    Extents(Vec<(u32, u32)>),
    /// The error code of a simple reply or an error chunk.
    End(u32),
}

/// Encodes a string with a length prefix.
pub fn encode_string(text: &str) -> Vec<u8> {
    [&(text.len() as u32).to_be_bytes(), text.as_bytes()].concat()
}

/// Encodes the payload of the `INFO` and `GO` options.
pub fn encode_export_option(name: &str) -> Vec<u8> {
    [encode_string(name), vec![0, 1, 0, 3]].concat()
}

/// Encodes the payload of the options that list and set metadata contexts.
pub fn encode_contexts_option(name: &str, queries: &[&str]) -> Vec<u8> {
    let mut data = encode_string(name);
    data.put_u32(queries.len() as u32);
    data.extend(queries.iter().flat_map(|query| encode_string(query)));
    data
}

/// Encodes a request, using its offset as the cookie.
pub fn encode_request(command: u16, flags: u16, offset: usize, length: usize) -> Vec<u8> {
    let mut bytes = vec![0x25, 0x60, 0x95, 0x13];
    bytes.put_u16(flags);
    bytes.put_u16(command);
    bytes.put_u64(offset as u64);
    bytes.put_u64(offset as u64);
    bytes.put_u32(length as u32);
    bytes
}

impl NbdClient {
    pub async fn connect_unix(path: &Path) -> Self {
        Self(Box::new(UnixStream::connect(path).await.unwrap()))
    }

    pub async fn connect_tcp(address: &str) -> Self {
        Self(Box::new(TcpStream::connect(address).await.unwrap()))
    }

    /// Reads the server's greeting and replies with the given client flags.
    pub async fn handshake(mut self, flags: u32) -> Self {
        assert_eq!(self.read_bytes(18).await, b"NBDMAGICIHAVEOPT\0\x03");
        self.send(&flags.to_be_bytes()).await;
        self
    }

    /// Performs the handshake the way QEMU does.
    pub async fn open(self, name: &str) -> Self {
        let mut nbd = self.handshake(3).await;
        assert_eq!(nbd.final_reply_type(STRUCTURED, &[]).await, ACK);
        let wanted = encode_contexts_option(name, &["base:allocation"]);
        assert_eq!(nbd.final_reply_type(SET_CONTEXTS, &wanted).await, ACK);
        let replies = nbd.exchange_option(GO, &encode_export_option(name)).await;
        let (verdict, message) = replies.last().unwrap();
        assert_eq!(*verdict, ACK, "{}", String::from_utf8_lossy(message));
        nbd
    }

    /// Sends bytes and ignores errors, because the server may have closed the connection.
    pub async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.ok();
    }

    pub async fn read_bytes(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        let read = timeout(READ_TIMEOUT, self.0.read_exact(&mut bytes)).await;
        read.expect("an answer in time").expect("an answer");
        bytes
    }

    /// Waits until the server closes the connection and returns the number of bytes received before that.
    pub async fn wait_for_close(mut self) -> usize {
        let mut rest = Vec::new();
        let read = timeout(READ_TIMEOUT, self.0.read_to_end(&mut rest)).await;
        read.expect("the server closes").ok();
        rest.len()
    }

    pub async fn send_option(&mut self, option: u32, data: &[u8]) {
        let mut bytes = b"IHAVEOPT".to_vec();
        bytes.put_u32(option);
        bytes.put_u32(data.len() as u32);
        bytes.extend(data);
        self.send(&bytes).await;
    }

    /// Sends an option and returns the type and data of each reply.
    pub async fn exchange_option(&mut self, option: u32, data: &[u8]) -> Vec<(u32, Vec<u8>)> {
        self.send_option(option, data).await;
        let mut replies = Vec::new();
        loop {
            let head = self.read_bytes(20).await;
            let mut head = head.as_slice();
            assert_eq!(
                (head.get_u64(), head.get_u32()),
                (0x0003_e889_0455_65a9, option)
            );
            let kind = head.get_u32();
            replies.push((kind, self.read_bytes(head.get_u32() as usize).await));
            if kind == ACK || kind >= 1 << 31 {
                return replies;
            }
        }
    }

    /// Sends an option and returns the type of the final reply.
    pub async fn final_reply_type(&mut self, option: u32, data: &[u8]) -> u32 {
        self.exchange_option(option, data).await.last().unwrap().0
    }

    /// Reads the next reply and returns its cookie and parts. The data of a simple reply is left unread.
    pub async fn read_reply(&mut self) -> (usize, Vec<ReplyPart>) {
        let mut parts = Vec::new();
        loop {
            let head = self.read_bytes(16).await;
            let mut head = head.as_slice();
            let (magic, word, cookie) = (head.get_u32(), head.get_u32(), head.get_u64() as usize);
            if magic == 0x6744_6698 {
                return (cookie, vec![ReplyPart::End(word)]);
            }
            assert_eq!(magic, 0x668e_33ef);
            let length = self.read_bytes(4).await.as_slice().get_u32();
            let payload = self.read_bytes(length as usize).await;
            let mut payload = payload.as_slice();
            parts.push(match word & 0xffff {
                1 => ReplyPart::Data(payload.get_u64(), payload.to_vec()),
                2 => ReplyPart::Hole(payload.get_u64(), payload.get_u32()),
                5 => {
                    let extent = |mut pair: &[u8]| (pair.get_u32(), pair.get_u32());
                    ReplyPart::Extents(payload[4..].chunks(8).map(extent).collect())
                }
                0x8001 => {
                    let error = payload.get_u32();
                    assert_eq!(usize::from(payload.get_u16()), payload.len());
                    ReplyPart::End(error)
                }
                other => panic!("a reply of type {other}"),
            });
            if word >> 16 == 1 {
                return (cookie, parts);
            }
        }
    }

    pub async fn send_command(
        &mut self,
        command: u16,
        flags: u16,
        offset: usize,
        length: usize,
    ) -> Vec<ReplyPart> {
        self.send(&encode_request(command, flags, offset, length))
            .await;
        let (cookie, parts) = self.read_reply().await;
        assert_eq!(cookie, offset);
        parts
    }

    /// Performs a structured read and returns the bytes or the error code.
    pub async fn read(&mut self, offset: usize, length: usize) -> Result<Vec<u8>, u32> {
        assemble_read(offset, self.send_command(READ, 0, offset, length).await)
    }
}

/// Assembles the parts of a read that started at `offset` into its bytes or its error code.
pub fn assemble_read(offset: usize, parts: Vec<ReplyPart>) -> Result<Vec<u8>, u32> {
    let mut all = Vec::new();
    for part in parts {
        let (at, bytes) = match part {
            ReplyPart::Data(at, bytes) => (at, bytes),
            ReplyPart::Hole(at, length) => (at, vec![0; length as usize]),
            ReplyPart::End(error) => return Err(error),
            ReplyPart::Extents(_) => panic!("extents in a read"),
        };
        assert_eq!(at as usize, offset + all.len());
        all.extend(bytes);
    }
    Ok(all)
}
