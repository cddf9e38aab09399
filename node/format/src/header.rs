//! A generic detector for formats that can be recognized from one region with a fixed offset and length.

use crate::{Detection, Detector, Step, capture::Region};

/// A detector that parses one fixed region of the stream. Most formats use it.
pub(crate) struct HeaderDetector {
    name: &'static str,
    magic: &'static [u8],
    region: Region,
    parse: ParseFn,
}

/// Parses a complete region. Returns `None` if the data is not in this format.
type ParseFn = fn(&[u8]) -> Option<Detection>;

impl HeaderDetector {
    /// Creates a detector for a format whose region starts at offset `start` with `magic`. A stream that has the magic
    /// but ends within the region still counts as this format and is rejected, because QEMU opens such files as if
    /// zeros followed. If `magic` is empty, only `parse` decides, and a stream that ends within the region is not in
    /// this format.
    pub(crate) fn boxed(
        name: &'static str,
        start: u64,
        length: usize,
        magic: &'static [u8],
        parse: ParseFn,
    ) -> Box<dyn Detector> {
        Box::new(Self {
            name,
            magic,
            region: Region::new(start, length),
            parse,
        })
    }
}

impl Detector for HeaderDetector {
    fn name(&self) -> &'static str {
        self.name
    }

    fn update(&mut self, at: u64, piece: &[u8]) -> Step {
        self.region.capture(at, piece);
        let data = self.region.data();
        let seen = self.magic.len().min(data.len());
        if data.get(..seen) != self.magic.get(..seen) {
            return Step::NoMatch;
        }
        if !self.region.is_complete() {
            return Step::NeedMore;
        }
        (self.parse)(data).map_or(Step::NoMatch, Step::Match)
    }

    fn finish(&mut self) -> Option<Detection> {
        let recognized = !self.magic.is_empty() && self.region.data().starts_with(self.magic);
        recognized.then(Detection::truncated)
    }

    fn buffered_bytes(&self) -> usize {
        self.region.data().len()
    }
}
