//! Buffers for the parts of a stream that the format detectors need. Their size is limited by constants in the code, so
//! no length field in an image can raise the limit.

/// Maximum size of one region in bytes. The largest region is a VMDK descriptor of just under 1 MiB.
pub(crate) const MAX_REGION: usize = (1 << 20) - 1;

/// Captures bytes `start..start + length` of the stream.
#[derive(Debug)]
pub(crate) struct Region {
    start: u64,
    length: usize,
    data: Vec<u8>,
}

impl Region {
    /// Creates an empty region. A length above [`MAX_REGION`] is reduced to that.
    pub(crate) fn new(start: u64, length: usize) -> Self {
        Self {
            start,
            length: length.min(MAX_REGION),
            data: Vec::new(),
        }
    }

    /// Copies the part of `piece` that falls within this region. `at` is the piece's offset in the stream, and pieces
    /// must arrive in order.
    pub(crate) fn capture(&mut self, at: u64, piece: &[u8]) {
        let missing = self.length - self.data.len();
        if missing == 0 {
            return;
        }
        let next = self.start.saturating_add(self.data.len() as u64);
        let Some(new) = next
            .checked_sub(at)
            .and_then(|skip| piece.get(usize::try_from(skip).ok()?..))
        else {
            return;
        };
        self.data
            .extend_from_slice(new.get(..missing).unwrap_or(new));
    }

    /// Returns true once the whole region has been captured.
    pub(crate) fn is_complete(&self) -> bool {
        self.data.len() == self.length
    }

    /// Returns the offset of the first byte that is still missing, if there is one.
    pub(crate) fn next_offset(&self) -> Option<u64> {
        (!self.is_complete()).then(|| self.start.saturating_add(self.data.len() as u64))
    }

    /// Returns the bytes captured so far.
    pub(crate) fn data(&self) -> &[u8] {
        &self.data
    }
}

/// Captures the last bytes of the stream.
#[derive(Debug)]
pub(crate) struct Tail {
    length: usize,
    data: Vec<u8>,
}

impl Tail {
    pub(crate) const fn new(length: usize) -> Self {
        Self {
            length,
            data: Vec::new(),
        }
    }

    pub(crate) fn capture(&mut self, piece: &[u8]) {
        let new = piece
            .len()
            .checked_sub(self.length)
            .and_then(|skip| piece.get(skip..))
            .unwrap_or(piece);
        let excess = (self.data.len() + new.len()).saturating_sub(self.length);
        self.data.drain(..excess);
        self.data.extend_from_slice(new);
    }

    /// Returns the captured bytes, or `None` if the stream is still shorter than the tail.
    pub(crate) fn data(&self) -> Option<&[u8]> {
        (self.data.len() == self.length).then_some(&*self.data)
    }

    /// Returns the number of buffered bytes.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.data.len()
    }
}

/// Returns the `N` bytes at `offset`, or `None` if `data` is too short.
pub(crate) fn bytes_at<const N: usize>(data: &[u8], offset: usize) -> Option<[u8; N]> {
    data.get(offset..)?.first_chunk().copied()
}

pub(crate) fn le16(data: &[u8], at: usize) -> Option<u64> {
    Some(u16::from_le_bytes(bytes_at(data, at)?).into())
}

pub(crate) fn le32(data: &[u8], at: usize) -> Option<u64> {
    Some(u32::from_le_bytes(bytes_at(data, at)?).into())
}

pub(crate) fn le64(data: &[u8], at: usize) -> Option<u64> {
    bytes_at(data, at).map(u64::from_le_bytes)
}

pub(crate) fn be32(data: &[u8], at: usize) -> Option<u64> {
    Some(u32::from_be_bytes(bytes_at(data, at)?).into())
}

pub(crate) fn be64(data: &[u8], at: usize) -> Option<u64> {
    bytes_at(data, at).map(u64::from_be_bytes)
}
