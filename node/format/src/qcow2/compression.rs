//! Decompresses one cluster by QEMU's rules. A table gives the length of the data only in sectors, so other bytes may
//! follow the stream.

use sirocco::Format;
use zstd::stream::raw::{Decoder, Operation as _};

use super::Qcow2Error;

/// How the compressed clusters of a file are encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Compression {
    Deflate,
    Zstd,
}

impl Compression {
    /// Fills all of `cluster` from the stream at the start of `input`.
    pub(super) fn decompress(self, input: &[u8], cluster: &mut [u8]) -> Result<(), Qcow2Error> {
        let filled = match self {
            Self::Deflate => inflate(input, cluster),
            Self::Zstd => decode_zstd(input, cluster),
        };
        filled.ok_or(Qcow2Error::Invalid("compressed cluster"))
    }
}

/// The stream may yield more than a cluster, and may lack its end.
fn inflate(input: &[u8], cluster: &mut [u8]) -> Option<()> {
    let length = cluster.len();
    let mut decoder = sirocco::inflate::Decoder::new(Format::Deflate);
    let progress = decoder.decompress(input, cluster, false).ok()?;
    (progress.output.len() == length).then_some(())
}

/// There may be several frames, and the last must end with the cluster.
fn decode_zstd(mut input: &[u8], cluster: &mut [u8]) -> Option<()> {
    let mut decoder = Decoder::new().ok()?;
    let mut filled = 0;
    loop {
        let step = decoder.run_on_buffers(input, &mut cluster[filled..]).ok()?;
        input = &input[step.bytes_read..];
        filled += step.bytes_written;
        if filled == cluster.len() {
            return (step.remaining == 0).then_some(());
        }
        if step.bytes_read == 0 && step.bytes_written == 0 {
            return None;
        }
    }
}
