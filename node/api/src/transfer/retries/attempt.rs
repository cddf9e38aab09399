//! What is known about the file of an upload's first attempt, and how a later attempt is compared with that.
//!
//! A repetition that has lost its start is shorter than the file. If the file's size is known, that settles it.
//! Otherwise the repetition must begin with the same bytes, and be no shorter than what arrived the first time. A disk
//! can begin with any amount of zeros, which prove nothing, so the recorded start reaches to where the data first varies.

use axum::body::Body;
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The data varies where it stops repeating its first this many bytes. Clients send multiples of this size.
const BLOCK: usize = 4096;

/// The first attempt of an upload. It is stored as JSON, and new fields must be optional.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Attempt {
    pub(super) request_id: String,
    /// The file has at least this many bytes.
    min_size: u64,
    /// Whether `min_size` is the size of the whole file.
    is_size_known: bool,
    start: Option<Start>,
}

/// The first bytes of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Start {
    length: u64,
    blake3: String,
}

impl Attempt {
    /// Describes an attempt of which only the `Content-Length` is known, if it has one.
    pub(super) fn new(request_id: String, length: Option<u64>) -> Self {
        Self {
            request_id,
            min_size: length.unwrap_or(0),
            is_size_known: length.is_some(),
            start: None,
        }
    }
}

/// Completes an [`Attempt`] from its body. It publishes the attempt once the start is known, and when it is dropped.
pub(super) struct Recorder {
    attempt: Attempt,
    updates: watch::Sender<Attempt>,
    first_block: Vec<u8>,
    hasher: blake3::Hasher,
}

impl Recorder {
    pub(super) fn new(attempt: Attempt, updates: watch::Sender<Attempt>) -> Self {
        Self {
            attempt,
            updates,
            first_block: Vec::new(),
            hasher: blake3::Hasher::new(),
        }
    }

    /// Returns a body with the same data, which this recorder sees while it is read.
    pub(super) fn observe(self, body: Body) -> Body {
        if self.attempt.is_size_known {
            return body;
        }
        let state = (body.into_data_stream(), Some(self));
        let pieces = stream::unfold(state, |(mut pieces, mut recorder)| async move {
            let next = pieces.next().await;
            match (&next, &mut recorder) {
                (Some(Ok(piece)), Some(recorder)) => recorder.update(piece),
                (None, Some(recorder)) => recorder.attempt.is_size_known = true,
                // The end that follows an error is not the end of the file.
                (Some(Err(_)), _) | (_, None) => recorder = None,
            }
            next.map(|piece| (piece, (pieces, recorder)))
        });
        // A drain reads the body again after its end.
        Body::from_stream(pieces.fuse())
    }

    fn update(&mut self, piece: &[u8]) {
        let offset = self.attempt.min_size;
        self.attempt.min_size += piece.len() as u64;
        if self.attempt.start.is_some() {
            return;
        }

        self.hasher.update(piece);
        let missing = BLOCK - self.first_block.len();
        self.first_block.extend(piece.iter().take(missing));
        if !repeats_block(&self.first_block, offset, piece) {
            self.take_start();
            self.updates.send_replace(self.attempt.clone());
        }
    }

    fn take_start(&mut self) {
        self.attempt.start = Some(Start {
            length: self.hasher.count(),
            blake3: self.hasher.finalize().to_string(),
        });
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        // An attempt that ended within its first block is recognizable too, unless all of its bytes are equal.
        let is_short = self.attempt.min_size <= BLOCK as u64;
        if is_short && self.first_block.windows(2).any(|pair| pair[0] != pair[1]) {
            self.take_start();
        }
        if *self.updates.borrow() != self.attempt {
            self.updates.send_replace(self.attempt.clone());
        }
    }
}

/// Returns true if `piece`, which begins at `offset` in the file, agrees with endless repetitions of `first_block`.
fn repeats_block(first_block: &[u8], offset: u64, piece: &[u8]) -> bool {
    let position = (offset % BLOCK as u64) as usize;
    let (head, rest) = piece.split_at(piece.len().min(BLOCK - position));
    let expected = first_block.get(position..).unwrap_or_default();
    expected.starts_with(head)
        && rest
            .chunks(BLOCK)
            .all(|block| first_block.starts_with(block))
}

/// A repetition is not, or cannot be shown to be, the whole file.
#[derive(Debug, thiserror::Error)]
#[error(
    "An earlier upload with this request ID failed, and this one may lack the start of the file. \
     Upload the file from its first byte, with a new request ID."
)]
pub(super) struct LostStart;

/// Compares the body of a repetition with the first attempt.
pub(super) struct Verifier {
    min_size: u64,
    /// The start that the body must have, until it has been compared.
    start: Option<(Start, Box<blake3::Hasher>)>,
    received: u64,
}

impl Verifier {
    /// Fails if no body with this `Content-Length` can be accepted.
    pub(super) fn new(first: Attempt, length: Option<u64>) -> Result<Self, LostStart> {
        if length.is_some_and(|length| length < first.min_size) {
            return Err(LostStart);
        }
        let start = if first.is_size_known {
            None
        } else {
            Some((first.start.ok_or(LostStart)?, Box::default()))
        };
        Ok(Self {
            min_size: first.min_size,
            start,
            received: 0,
        })
    }

    /// Takes the next piece of the body, and fails if the body's start differs.
    pub(super) fn update(&mut self, piece: &[u8]) -> Result<(), LostStart> {
        self.received += piece.len() as u64;
        let Some((start, hasher)) = &mut self.start else {
            return Ok(());
        };

        let missing = usize::try_from(start.length - hasher.count()).unwrap_or(usize::MAX);
        hasher.update(&piece[..piece.len().min(missing)]);
        if hasher.count() == start.length {
            if hasher.finalize().to_string() != start.blake3 {
                return Err(LostStart);
            }
            self.start = None;
        }
        Ok(())
    }

    /// Fails if the body must not end here.
    pub(super) fn finish(&self) -> Result<(), LostStart> {
        if self.start.is_none() && self.received >= self.min_size {
            Ok(())
        } else {
            Err(LostStart)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the record of a chunked attempt that broke after `data`, which arrived in pieces of this size.
    fn record(data: &[u8], piece: usize) -> Attempt {
        let attempt = Attempt::new("req-1".to_owned(), None);
        let (sender, updates) = watch::channel(attempt.clone());
        let mut recorder = Recorder::new(attempt, sender);
        data.chunks(piece).for_each(|piece| recorder.update(piece));
        drop(recorder);
        updates.borrow().clone()
    }

    fn accepts(first: &Attempt, data: &[u8]) -> bool {
        let Ok(mut verifier) = Verifier::new(first.clone(), None) else {
            return false;
        };
        data.chunks(1000)
            .all(|piece| verifier.update(piece).is_ok())
            && verifier.finish().is_ok()
    }

    fn varied(length: usize) -> Vec<u8> {
        let mut data = vec![0; length];
        blake3::Hasher::new().finalize_xof().fill(&mut data);
        data
    }

    #[test]
    fn only_the_whole_file_is_accepted_however_many_zeros_it_begins_with() {
        for zeros in [0, 100, BLOCK, 5 * BLOCK] {
            let file = [vec![0; zeros], varied(2 * BLOCK), vec![0; 20 * BLOCK]].concat();
            for piece in [7, BLOCK, 3 * BLOCK + 1] {
                for arrived in [zeros + 100, zeros + BLOCK + 1, file.len()] {
                    let first = record(&file[..arrived], piece);
                    assert!(accepts(&first, &file), "{zeros} {piece} {arrived}");
                    for lost in (BLOCK..=file.len()).step_by(BLOCK) {
                        assert!(!accepts(&first, &file[lost..]), "{zeros} {piece} {lost}");
                    }
                }
            }
        }
    }

    #[test]
    fn nothing_is_accepted_if_only_repeated_data_arrived() {
        for pattern in [&[0][..], b"0123456789abcdef"] {
            let file = pattern.repeat(8 * BLOCK);
            for arrived in [0, 2 * BLOCK] {
                assert!(!accepts(&record(&file[..arrived], 1000), &file));
            }
        }
    }

    #[test]
    fn repetition_with_the_same_start_must_not_be_shorter() {
        let file = varied(2 * BLOCK).repeat(8);
        let first = record(&file[..10 * BLOCK], BLOCK);
        assert!(accepts(&first, &file));
        assert!(!accepts(&first, &file[10 * BLOCK..]));
    }

    #[test]
    fn stored_format_is_stable() {
        let text = r#"{"request_id":"req-1","min_size":3,"is_size_known":false,"start":{"length":3,"blake3":"6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85"}}"#;
        assert_eq!(serde_json::to_string(&record(b"abc", 2)).unwrap(), text);
        assert!(accepts(&serde_json::from_str(text).unwrap(), b"abcdef"));
    }
}
