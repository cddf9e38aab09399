//! The NBD handshake, which negotiates options until the client has chosen an export.

use std::{
    io::{self, ErrorKind},
    net::IpAddr,
    sync::Arc,
};

use bytes::{Buf as _, BufMut as _};
use glimpse_base::ImageId;
use glimpse_http::serve::CountedStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{
    Disk, DiskError,
    reply::{ALLOCATION_ID, Export},
    sanitize_nbd_message,
};

const OPTION_MAGIC: u64 = u64::from_be_bytes(*b"IHAVEOPT");
const REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;

// Handshake flags.
const FIXED_NEWSTYLE: u16 = 1;
const NO_ZEROES: u16 = 1 << 1;

// Transmission flags of an export.
const HAS_FLAGS: u16 = 1;
const READ_ONLY: u16 = 1 << 1;
const SEND_DF: u16 = 1 << 7;
const CAN_MULTI_CONN: u16 = 1 << 8;
const SEND_CACHE: u16 = 1 << 10;

const OPT_EXPORT_NAME: u32 = 1;
const OPT_ABORT: u32 = 2;
const OPT_LIST: u32 = 3;
const OPT_INFO: u32 = 6;
const OPT_GO: u32 = 7;
const OPT_STRUCTURED_REPLY: u32 = 8;
const OPT_LIST_META_CONTEXT: u32 = 9;
const OPT_SET_META_CONTEXT: u32 = 10;

const REP_ACK: u32 = 1;
const REP_SERVER: u32 = 2;
const REP_INFO: u32 = 3;
const REP_META_CONTEXT: u32 = 4;
const REP_ERR_UNSUP: u32 = (1 << 31) + 1;
const REP_ERR_INVALID: u32 = (1 << 31) + 3;
const REP_ERR_UNKNOWN: u32 = (1 << 31) + 6;

const INFO_EXPORT: u16 = 0;
const INFO_BLOCK_SIZE: u16 = 3;

/// The minimum, preferred and maximum length of a read. The minimum is 1 because an image can have any size. Longer
/// reads than the maximum would pin too much of the cache.
const BLOCK_SIZES: [u32; 3] = [1, 4096, 4 << 20];

const ALLOCATION: &[u8] = b"base:allocation";

/// Maximum number of options per connection. It is several times what any client sends.
const MAX_OPTIONS: usize = 64;
/// Maximum size of one option. It is several times what any client sends.
const MAX_OPTION_BYTES: u32 = 16 << 10;

/// The state of the option negotiation on one connection.
pub(super) struct Handshake<'a, D: Disk> {
    source: &'a Arc<D::Source>,
    /// If set, the only image that is exported. The empty export name also selects it.
    image: Option<ImageId>,
    client: IpAddr,
    structured: bool,
    /// The image for which the client asked to be told where the holes are (NBD's `base:allocation` context).
    allocation_export: Option<ImageId>,
    option: u32,
    replies: Vec<u8>,
}

/// The reason why an option is rejected.
enum OptionError {
    Unsupported,
    Invalid,
    Export(DiskError),
}

impl<'a, D: Disk> Handshake<'a, D> {
    pub(super) fn new(source: &'a Arc<D::Source>, image: Option<ImageId>, client: IpAddr) -> Self {
        Self {
            source,
            image,
            client,
            structured: false,
            allocation_export: None,
            option: 0,
            replies: Vec::new(),
        }
    }

    /// Performs the handshake and returns the chosen export, or `None` if the client aborts.
    pub(super) async fn run(mut self, stream: &mut CountedStream) -> io::Result<Option<Export<D>>> {
        let offered = FIXED_NEWSTYLE | NO_ZEROES;
        let greeting = [b"NBDMAGICIHAVEOPT".as_slice(), &offered.to_be_bytes()];
        stream.write_all(&greeting.concat()).await?;
        let flags = stream.read_u32().await?;
        if flags & !u32::from(offered) != 0 {
            return Err(protocol_error("unknown flags"));
        }

        for _ in 0..MAX_OPTIONS {
            let (option, data) = read_nbd_option(stream).await?;
            self.option = option;
            if option == OPT_EXPORT_NAME {
                // NBD defines no error reply for `OPT_EXPORT_NAME`, so a failure closes the connection.
                let export = self.open_export(&data).await.map_err(io::Error::other)?;
                let mut info = encode_export_size_and_flags(&export);
                if flags & u32::from(NO_ZEROES) == 0 {
                    info.put_bytes(0, 124);
                }
                stream.write_all(&info).await?;
                return Ok(Some(export));
            }

            let chosen = self.handle_option(&data).await;
            match &chosen {
                Ok(_) => self.queue_reply(REP_ACK, &[]),
                Err(OptionError::Unsupported) => self.queue_reply(REP_ERR_UNSUP, &[]),
                Err(OptionError::Invalid) => self.queue_reply(REP_ERR_INVALID, &[]),
                Err(OptionError::Export(reason)) => {
                    self.queue_reply(
                        REP_ERR_UNKNOWN,
                        &[&sanitize_nbd_message(&reason.to_string())],
                    );
                }
            }
            let written = stream.write_all(&std::mem::take(&mut self.replies)).await;
            if option == OPT_ABORT {
                return Ok(None);
            }
            written?;
            if let Ok(Some(export)) = chosen {
                return Ok(Some(export));
            }
        }
        Err(protocol_error("too many options"))
    }

    /// Handles one option and queues all its replies except the final one. Returns the export if the option selects
    /// one.
    async fn handle_option(&mut self, data: &[u8]) -> Result<Option<Export<D>>, OptionError> {
        match self.option {
            OPT_ABORT => {}
            OPT_LIST | OPT_STRUCTURED_REPLY if !data.is_empty() => {
                return Err(OptionError::Invalid);
            }
            OPT_LIST => {
                if let Some(name) = self.image.map(|id| id.to_string()) {
                    let length = (name.len() as u32).to_be_bytes();
                    self.queue_reply(REP_SERVER, &[&length, name.as_bytes()]);
                }
            }
            OPT_STRUCTURED_REPLY => self.structured = true,
            OPT_LIST_META_CONTEXT | OPT_SET_META_CONTEXT => {
                self.handle_meta_context_option(data)?
            }
            OPT_INFO | OPT_GO => {
                let export = self.handle_info_option(data).await?;
                return Ok((self.option == OPT_GO).then_some(export));
            }
            _ => return Err(OptionError::Unsupported),
        }
        Ok(None)
    }

    async fn handle_info_option(&mut self, mut data: &[u8]) -> Result<Export<D>, OptionError> {
        let name = take_length_prefixed_string(&mut data)?;
        let requests = data.try_get_u16().map_err(|_| OptionError::Invalid)?;
        if data.len() != usize::from(requests) * 2 {
            return Err(OptionError::Invalid);
        }
        let export = self.open_export(name).await.map_err(OptionError::Export)?;
        let sizes = BLOCK_SIZES.map(u32::to_be_bytes);
        let info = encode_export_size_and_flags(&export);
        let sizes = sizes.as_flattened();
        self.queue_reply(REP_INFO, &[&INFO_EXPORT.to_be_bytes(), &info]);
        self.queue_reply(REP_INFO, &[&INFO_BLOCK_SIZE.to_be_bytes(), sizes]);
        Ok(export)
    }

    fn handle_meta_context_option(&mut self, mut data: &[u8]) -> Result<(), OptionError> {
        let sets = self.option == OPT_SET_META_CONTEXT;
        if sets {
            self.allocation_export = None;
        }
        let name = take_length_prefixed_string(&mut data)?;
        let queries = data.try_get_u32().map_err(|_| OptionError::Invalid)?;
        let mut is_selected = queries == 0 && !sets;
        for _ in 0..queries {
            let query = take_length_prefixed_string(&mut data)?;
            is_selected |= query == ALLOCATION || (query == b"base:" && !sets);
        }
        if !data.is_empty() || !self.structured {
            return Err(OptionError::Invalid);
        }
        let id = self
            .resolve_export_name(name)
            .map_err(OptionError::Export)?;
        if is_selected {
            let number = if sets { ALLOCATION_ID } else { 0 };
            self.queue_reply(REP_META_CONTEXT, &[&number.to_be_bytes(), ALLOCATION]);
            if sets {
                self.allocation_export = Some(id);
            }
        }
        Ok(())
    }

    fn resolve_export_name(&self, name: &[u8]) -> Result<ImageId, DiskError> {
        let named = str::from_utf8(name).ok().and_then(|name| name.parse().ok());
        let reason = match (self.image, named) {
            (None, Some(id)) => return Ok(id),
            (Some(id), _) if name.is_empty() || named == Some(id) => return Ok(id),
            (None, None) => "the export name must be an image ID",
            (Some(_), _) => "this listener exports a different image",
        };
        Err(DiskError::Denied(reason.to_owned()))
    }

    async fn open_export(&self, name: &[u8]) -> Result<Export<D>, DiskError> {
        let id = self.resolve_export_name(name)?;
        Ok(Export {
            disk: D::open(self.source, id, self.client).await?,
            structured: self.structured,
            allocation: self.allocation_export == Some(id),
        })
    }

    fn queue_reply(&mut self, kind: u32, parts: &[&[u8]]) {
        let data = parts.concat();
        self.replies.put_u64(REPLY_MAGIC);
        self.replies.put_u32(self.option);
        self.replies.put_u32(kind);
        self.replies.put_u32(data.len() as u32);
        self.replies.extend(data);
    }
}

async fn read_nbd_option(stream: &mut CountedStream) -> io::Result<(u32, Vec<u8>)> {
    if stream.read_u64().await? != OPTION_MAGIC {
        return Err(protocol_error("an option with an invalid magic number"));
    }
    let (option, length) = (stream.read_u32().await?, stream.read_u32().await?);
    if length > MAX_OPTION_BYTES {
        return Err(protocol_error("an option that is too long"));
    }
    let mut data = vec![0; length as usize];
    stream.read_exact(&mut data).await?;
    Ok((option, data))
}

/// Takes a length-prefixed string from the front of `data`.
fn take_length_prefixed_string<'d>(data: &mut &'d [u8]) -> Result<&'d [u8], OptionError> {
    let length = data.try_get_u32().map_err(|_| OptionError::Invalid)?;
    data.split_off(..length as usize)
        .ok_or(OptionError::Invalid)
}

fn encode_export_size_and_flags(export: &Export<impl Disk>) -> Vec<u8> {
    let unfragmented = if export.structured { SEND_DF } else { 0 };
    let mut info = export.disk.size().to_be_bytes().to_vec();
    info.put_u16(HAS_FLAGS | READ_ONLY | CAN_MULTI_CONN | SEND_CACHE | unfragmented);
    info
}

/// Creates the error for a client that violates the protocol.
pub(super) fn protocol_error(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("the client sent {what}"))
}
