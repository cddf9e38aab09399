//! Decoders of compressed streams. A stream is one or more independently compressed parts ("members"), each of which
//! may be followed by zeros. Other data after a complete member, such as a signature, is ignored, as `gunzip` ignores
//! it.

use std::io::{self, BufRead, BufReader, Chain, Cursor, Read};

use bzip2::bufread::BzDecoder;
use flate2::bufread::{DeflateDecoder, GzDecoder, ZlibDecoder};
use glimpse_format::detect_compression;
use lzma_rust2::XzReader;
use zstd::zstd_safe::zstd_sys::ZSTD_ErrorCode::ZSTD_error_frameParameter_windowTooLarge;

use super::read_at_most;
use crate::jobs::{JobFailure, job_failure};

/// Maximum number of content codings in a response. Each one needs its own thread.
const MAX_CONTENT_CODINGS: usize = 2;
const LONGEST_MAGIC_BYTES: u64 = 6;
const BUFFER_BYTES: usize = 64 << 10;

/// The memory that one xz, lzma or zstd decoder may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Memory {
    Large,
    /// Enough for `xz -9`, which needs 65 MiB.
    Small,
}

impl Memory {
    pub(super) fn xz_limit_kib(self) -> u32 {
        match self {
            Self::Large => 256 << 10,
            Self::Small => 66 << 10,
        }
    }

    /// The largest zstd window, as a power of two: 256 MiB or 64 MiB.
    fn zstd_window_log(self) -> u32 {
        match self {
            Self::Large => 28,
            Self::Small => 26,
        }
    }
}

/// A compression format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Codec {
    Gzip,
    Xz,
    Zstd,
    Bzip2,
    /// HTTP's `deflate`. It has no magic number, and some servers omit its zlib header.
    Zlib,
}

impl Codec {
    /// Parses a lower-case `Content-Encoding` into the codecs to apply, in order. Words that name no compression are
    /// ignored: object stores repeat whatever the uploader wrote, such as `utf-8` or `aws-chunked`.
    pub(crate) fn from_content_encoding(header: &str) -> Result<Vec<Self>, JobFailure> {
        let mut codecs = Vec::new();
        for coding in header.rsplit(',').map(str::trim) {
            codecs.push(match coding.strip_prefix("x-").unwrap_or(coding) {
                "gzip" => Self::Gzip,
                "deflate" => Self::Zlib,
                "zstd" => Self::Zstd,
                "xz" => Self::Xz,
                "bzip2" => Self::Bzip2,
                "br" | "compress" | "dcb" | "dcz" => {
                    return Err(job_failure(format!(
                        "The source's Content-Encoding {coding} is not supported."
                    )));
                }
                _ => continue,
            });
        }
        if codecs.len() > MAX_CONTENT_CODINGS {
            return Err(job_failure(format!(
                "The source's Content-Encoding has more than {MAX_CONTENT_CODINGS} codings."
            )));
        }
        Ok(codecs)
    }

    pub(super) fn from_magic(head: &[u8]) -> Option<Self> {
        let name = detect_compression(head)?;
        [Self::Gzip, Self::Xz, Self::Zstd, Self::Bzip2]
            .into_iter()
            .find(|codec| codec.name() == name)
    }

    /// Returns true if the data chooses how much memory its decoder needs.
    pub(super) fn has_large_window(self) -> bool {
        matches!(self, Self::Xz | Self::Zstd)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Xz => "xz",
            Self::Zstd => "zstd",
            Self::Bzip2 => "bzip2",
            Self::Zlib => "deflate",
        }
    }

    /// Returns true if `next` is the start of another compressed member of the stream, even if the data ends within the
    /// member's magic number.
    fn matches_magic_prefix(self, next: &[u8]) -> bool {
        let magic: &[u8] = match self {
            Self::Gzip => b"\x1f\x8b",
            Self::Xz => b"\xfd7zXZ",
            Self::Zstd => b"\x28\xb5\x2f\xfd",
            Self::Bzip2 => b"BZh",
            Self::Zlib => return false,
        };
        let agrees = next.starts_with(magic) || magic.starts_with(next);
        (agrees && !next.is_empty()) || Self::from_magic(next) == Some(self)
    }
}

/// The compressed input, preceded by bytes that were read ahead.
type Input<R> = Chain<Cursor<Vec<u8>>, BufReader<R>>;

/// The decoder of one member, which is an independently compressed part of a stream.
enum Member<R: Read> {
    Gzip(Box<GzDecoder<Input<R>>>),
    Xz(Box<XzReader<Input<R>>>),
    Zstd(Box<zstd::stream::read::Decoder<'static, Input<R>>>),
    Bzip2(Box<BzDecoder<Input<R>>>),
    Zlib(Box<ZlibDecoder<Input<R>>>),
    RawDeflate(Box<DeflateDecoder<Input<R>>>),
}

impl<R: Read> Member<R> {
    fn new(codec: Codec, memory: Memory, input: Input<R>) -> io::Result<Self> {
        Ok(match codec {
            Codec::Gzip => Self::Gzip(Box::new(GzDecoder::new(input))),
            Codec::Xz => Self::Xz(Box::new(XzReader::new_mem_limit(
                input,
                false,
                memory.xz_limit_kib(),
            ))),
            Codec::Zstd => {
                let mut decoder = zstd::stream::read::Decoder::with_buffer(input)?;
                decoder.window_log_max(memory.zstd_window_log())?;
                Self::Zstd(Box::new(decoder.single_frame()))
            }
            Codec::Bzip2 => Self::Bzip2(Box::new(BzDecoder::new(input))),
            Codec::Zlib if has_zlib_header(input.get_ref().0.get_ref()) => {
                Self::Zlib(Box::new(ZlibDecoder::new(input)))
            }
            Codec::Zlib => Self::RawDeflate(Box::new(DeflateDecoder::new(input))),
        })
    }

    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Gzip(decoder) => decoder.read(into),
            Self::Xz(decoder) => decoder.read(into),
            Self::Zstd(decoder) => decoder.read(into),
            Self::Bzip2(decoder) => decoder.read(into),
            Self::Zlib(decoder) => decoder.read(into),
            Self::RawDeflate(decoder) => decoder.read(into),
        }
    }

    fn into_input(self) -> Input<R> {
        match self {
            Self::Gzip(decoder) => decoder.into_inner(),
            Self::Xz(decoder) => decoder.into_inner(),
            Self::Zstd(decoder) => decoder.into_inner(),
            Self::Bzip2(decoder) => decoder.into_inner(),
            Self::Zlib(decoder) => decoder.into_inner(),
            Self::RawDeflate(decoder) => decoder.into_inner(),
        }
    }
}

/// Checks the compression method, the window size and the check bits of a zlib header (RFC 1950 2.2).
fn has_zlib_header(head: &[u8]) -> bool {
    head.first_chunk::<2>()
        .is_some_and(|bytes| bytes[0] & 0x8f == 8 && u16::from_be_bytes(*bytes).is_multiple_of(31))
}

/// Replaces zstd's "window too large" error with advice for the user, who would otherwise be told that the data is
/// damaged. Other errors are returned unchanged.
fn explain_zstd_error(error: io::Error, memory: Memory) -> io::Error {
    let cause: Option<&zstd::Error> = error.get_ref().and_then(|cause| cause.downcast_ref());
    if !cause.is_some_and(|cause| cause.is(ZSTD_error_frameParameter_windowTooLarge)) {
        return error;
    }
    let message = format!(
        "The zstd window of the data is too large. Compress it with at most --long={}.",
        memory.zstd_window_log()
    );
    // The xz decoder reports its limit with the same kind.
    io::Error::new(io::ErrorKind::OutOfMemory, JobFailure::Failed(message))
}

/// A file is decoded again with more memory after an `OutOfMemory`. A decoder that already has the highest limit
/// therefore reports `Unsupported`.
fn prevent_useless_retry(error: io::Error, memory: Memory) -> io::Error {
    if memory == Memory::Small || error.kind() != io::ErrorKind::OutOfMemory {
        return error;
    }
    match error.into_inner() {
        Some(cause) => io::Error::new(io::ErrorKind::Unsupported, cause),
        None => io::ErrorKind::Unsupported.into(),
    }
}

/// Decompresses a whole stream, which may consist of several concatenated members.
pub(super) struct Decoder<R: Read> {
    codec: Codec,
    memory: Memory,
    /// The decoder of the stream's current member, or `None` after the last member.
    member: Option<Member<R>>,
}

impl<R: Read> Decoder<R> {
    pub(super) fn new(codec: Codec, memory: Memory, input: R) -> io::Result<Self> {
        let mut input = BufReader::with_capacity(BUFFER_BYTES, input);
        let head = read_at_most(&mut input, LONGEST_MAGIC_BYTES)?;
        let input = Cursor::new(head).chain(input);
        Ok(Self {
            codec,
            memory,
            member: Some(Member::new(codec, memory, input)?),
        })
    }

    fn open_next_concatenated_stream(&self, mut input: Input<R>) -> io::Result<Option<Member<R>>> {
        loop {
            let buffered = input.fill_buf()?;
            let zeros = buffered.iter().take_while(|byte| **byte == 0).count();
            if zeros == 0 {
                break;
            }
            input.consume(zeros);
        }
        let mut next = read_at_most(&mut input, LONGEST_MAGIC_BYTES)?;
        if !self.codec.matches_magic_prefix(&next) {
            // Read to the end, because an outer layer only verifies its checksum there.
            io::copy(&mut input, &mut io::sink())?;
            return Ok(None);
        }
        let (mut read_ahead, rest) = input.into_inner();
        read_ahead.read_to_end(&mut next)?;
        Member::new(self.codec, self.memory, Cursor::new(next).chain(rest)).map(Some)
    }
}

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if into.is_empty() {
            return Ok(0);
        }
        while let Some(mut member) = self.member.take() {
            let outcome = member.read(into);
            if !matches!(outcome, Ok(0)) {
                self.member = Some(member);
                return outcome
                    .map_err(|error| explain_zstd_error(error, self.memory))
                    .map_err(|error| prevent_useless_retry(error, self.memory));
            }
            self.member = self.open_next_concatenated_stream(member.into_input())?;
        }
        Ok(0)
    }
}
