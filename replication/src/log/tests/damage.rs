//! Tests that the log repairs what a power failure can leave behind, and rejects any other damage without changing a
//! file.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

use proptest::prelude::*;
use raft::Storage;

use super::{SEGMENT, append, entry, hard_state, open, open_at};
use crate::{
    Beginning, StartError,
    log::{Log, Options, SYNC_MARKER, format, record::Record},
    testing::SimDisk,
};

type Image = BTreeMap<String, Vec<u8>>;

/// Returns the files of a log with several segments and entries 1 to 40, one per frame.
fn log_files_with_marker() -> Image {
    static WRITTEN: LazyLock<Image> = LazyLock::new(write_sample_log);
    WRITTEN.clone()
}

/// Returns the segments of [`log_files_with_marker`] without the sync marker, as release 8c8fe7e or a power failure
/// leaves them.
fn log_files_without_marker() -> Image {
    segments(log_files_with_marker())
}

fn segments(mut image: Image) -> Image {
    image.retain(|name, _| format::parse_segment_file_name(name).is_some());
    image
}

fn torn_writes(disk: &SimDisk) -> Vec<Vec<u8>> {
    let files = disk.image().into_iter();
    let saved = files.filter(|(name, _)| name.starts_with("torn-"));
    saved.map(|(_, content)| content).collect()
}

fn write_sample_log() -> Image {
    let disk = SimDisk::default();
    let mut log = open(&disk).unwrap();
    for index in 2..=40 {
        append(&mut log, [entry(index, 1, 400)]);
    }
    let image = disk.image();
    assert!(image.len() > 3);
    image
}

/// Offsets of the frames of a segment.
fn frame_offsets(segment: &[u8]) -> Vec<usize> {
    let mut offsets = Vec::new();
    let mut at = 0;
    while let Some(header) = segment.get(at..).and_then(format::Header::decode) {
        offsets.push(at);
        at += header.frame_bytes() as usize;
    }
    offsets
}

fn file_name_at(image: &Image, at: usize) -> String {
    image.keys().nth(at).unwrap().clone()
}

/// Opens a log from these files. If that fails, asserts that nothing was changed.
fn try_open(image: &Image) -> Result<Log, StartError> {
    let disk = SimDisk::from_image(image.clone());
    let log = open(&disk);
    if log.is_err() {
        assert_eq!(&disk.image(), image, "a log that was refused was touched");
        assert_eq!(disk.operations(), 0);
    }
    log
}

fn is_reported_damaged(image: &Image) -> bool {
    matches!(try_open(image), Err(StartError::Damaged(_)))
}

#[test]
fn intact_log_is_read_completely() {
    assert_eq!(
        try_open(&log_files_without_marker())
            .unwrap()
            .last_index()
            .unwrap(),
        40
    );
}

#[test]
fn bit_flip_before_last_frame_is_detected() {
    let image = log_files_without_marker();
    let last_segment = image.len() - 1;
    for (at, (segment, content)) in image.iter().enumerate() {
        let offsets = frame_offsets(content);
        for (frame, offset) in offsets.iter().enumerate() {
            let last = at == last_segment && frame + 1 == offsets.len();
            let header = format::Header::decode(&content[*offset..]).unwrap();
            let end = format::HEADER_BYTES + header.length as usize;
            for within in [0, 9, 17, 25, 33, 38, 45, end / 2, end - 1] {
                let mut image = image.clone();
                image.get_mut(segment).unwrap()[offset + within] ^= 4;
                if last {
                    // Without the sync marker this looks like a torn write.
                    let log = try_open(&image).unwrap();
                    assert_eq!(log.last_index().unwrap(), 39);
                } else {
                    assert!(is_reported_damaged(&image), "{segment} {offset} {within}");
                }
            }
        }
    }
}

#[test]
fn sync_marker_exposes_damaged_last_frame() {
    let image = log_files_with_marker();
    let segment = file_name_at(&image, log_files_without_marker().len() - 1);
    let start = *frame_offsets(&image[&segment]).last().unwrap();
    let header = format::Header::decode(&image[&segment][start..]).unwrap();
    let is_refused = |damage: &dyn Fn(&mut Vec<u8>)| {
        let mut image = image.clone();
        damage(image.get_mut(&segment).unwrap());
        matches!(try_open(&image), Err(StartError::LostWrites(why)) if why.contains(&segment))
    };
    for at in start..start + format::HEADER_BYTES + header.length as usize {
        for bit in 0..8 {
            assert!(is_refused(&|content| content[at] ^= 1 << bit), "{at} {bit}");
        }
        assert!(is_refused(&|content| content.truncate(at)), "{at}");
    }
    assert!(is_refused(&|content| content[start..].fill(0)));
    let mut image = image.clone();
    image.remove(&segment);
    assert!(matches!(try_open(&image), Err(StartError::LostWrites(_))));
}

#[test]
fn damaged_sync_marker_is_rewritten() {
    let image = log_files_with_marker();
    for at in 0..image[SYNC_MARKER].len() {
        for is_cut in [false, true] {
            let mut image = image.clone();
            let marker = image.get_mut(SYNC_MARKER).unwrap();
            marker[at] ^= 0x40;
            marker.truncate(if is_cut { at } else { usize::MAX });
            let disk = SimDisk::from_image(image);
            assert_eq!(open(&disk).unwrap().last_index().unwrap(), 40);
            assert!(torn_writes(&disk).is_empty());
            assert!(
                crate::log::marker::read_sync_marker(&disk)
                    .unwrap()
                    .is_some()
            );
        }
    }
}

#[test]
fn torn_tail_is_truncated_at_startup() {
    let disk = SimDisk::default();
    let mut log = open(&disk).unwrap();
    append(&mut log, [entry(2, 1, 10)]);
    append(&mut log, [entry(3, 1, 2200)]);
    drop(log);
    // Only some middle sectors of the last frame reached the disk.
    let mut torn = segments(disk.image());
    let segment = file_name_at(&torn, 0);
    let content = torn.get_mut(&segment).unwrap();
    let offset = *frame_offsets(content).last().unwrap();
    content[offset..offset + 512].fill(0);
    content[offset + 1536..offset + 2048].fill(7);
    let tail = content[offset..offset + 2048].to_vec();
    let disk = SimDisk::from_image(torn);
    let mut log = open(&disk).unwrap();
    assert_eq!(log.last_index().unwrap(), 2);
    assert!(matches!(&torn_writes(&disk)[..], [saved] if saved.starts_with(&tail)));
    append(&mut log, [entry(3, 2, 10)]);
    drop(log);
    let content = &disk.image()[&segment];
    assert!(!content.windows(16).any(|window| window == [7; 16]));
    let log = open(&disk).unwrap();
    assert_eq!((log.last_index().unwrap(), log.term(3).unwrap()), (3, 2));
}

#[test]
fn missing_segment_is_detected() {
    let image = log_files_without_marker();
    for missing in 0..image.len() - 1 {
        let mut image = image.clone();
        image.remove(&file_name_at(&image, missing));
        assert!(is_reported_damaged(&image), "segment {missing}");
    }
}

#[test]
fn swapped_segments_are_detected() {
    let mut image = log_files_without_marker();
    let (one, other) = (file_name_at(&image, 1), file_name_at(&image, 2));
    let content = image[&one].clone();
    let content = image.insert(other, content).unwrap();
    image.insert(one, content);
    assert!(is_reported_damaged(&image));
}

#[test]
fn segment_from_another_log_is_detected() {
    let mut image = log_files_without_marker();
    let segment = file_name_at(&image, 1);
    let content = image.get_mut(&segment).unwrap();
    let header = format::Header::decode(content).unwrap();
    let mut frame = content[..format::HEADER_BYTES + header.length as usize].to_vec();
    format::write_frame_header_and_padding(&mut frame, header.log + 1, header.sequence);
    content[..frame.len()].copy_from_slice(&frame);
    assert!(is_reported_damaged(&image));
}

#[test]
fn empty_last_segment_is_removed() {
    let mut image = log_files_without_marker();
    let before = image.len();
    let next = format::segment_name(before as u64 + 1);
    // Add a segment whose first frame is torn.
    image.insert(next.clone(), vec![0; SEGMENT as usize]);
    image.get_mut(&next).unwrap()[600..700].fill(9);
    let disk = SimDisk::from_image(image.clone());
    let log = open(&disk).unwrap();
    assert_eq!(log.last_index().unwrap(), 40);
    drop(log);
    assert!(segments(disk.image()).len() <= before + 1);
    assert_eq!(torn_writes(&disk).len(), 1);
    assert_eq!(open(&disk).unwrap().last_index().unwrap(), 40);

    // Two segments without frames are corruption, because a segment is started only after the previous one has a
    // frame.
    image.insert(format::segment_name(before as u64 + 2), Vec::new());
    assert!(is_reported_damaged(&image));
}

#[test]
fn partly_created_log_is_recreated_on_open() {
    let image = log_files_without_marker();
    let mut first = image[&file_name_at(&image, 0)].clone();
    let second_frame = frame_offsets(&first)[1];
    first[second_frame..].fill(0);
    first[100] ^= 1;
    let cut = Image::from([(format::segment_name(1), first)]);
    assert_eq!(try_open(&cut).unwrap().last_index().unwrap(), 1);

    // The log is not recreated if the state machine has applied entries that the log has lost.
    let disk = SimDisk::from_image(cut.clone());
    let refused = open_at(&disk, 30);
    assert!(matches!(refused, Err(StartError::Damaged(_))));
    assert_eq!(disk.image(), cut);
    // The log is not recreated if the empty segment is not the first one.
    let later = Image::from([(format::segment_name(5), vec![0; 4096])]);
    assert!(is_reported_damaged(&later));
}

#[test]
fn unknown_log_format_is_refused() {
    for at in 0..log_files_without_marker().len() {
        let mut image = log_files_without_marker();
        let segment = file_name_at(&image, at);
        let content = image.get_mut(&segment).unwrap();
        content[4..8].copy_from_slice(&7_u32.to_le_bytes());
        let crc = crc32fast::hash(&content[..36]);
        content[36..40].copy_from_slice(&crc.to_le_bytes());
        let refused = try_open(&image);
        assert!(matches!(
            refused,
            Err(StartError::Format { found: 7, known: 1 })
        ));
    }
}

#[test]
fn applied_index_outside_log_is_refused() {
    let disk = SimDisk::from_image(log_files_without_marker());
    let refused = open_at(&disk, 41);
    assert!(matches!(refused, Err(StartError::Damaged(_))));
    let mut log = open_at(&disk, 30).unwrap();
    log.set_hard_state(hard_state(1, 1, 40));
    log.compact(20).unwrap();
    drop(log);
    let refused = open_at(&disk, 19);
    assert!(matches!(refused, Err(StartError::Damaged(_))));
    assert!(open_at(&disk, 20).is_ok());
}

#[test]
fn frame_embedded_in_log_payload_is_ignored() {
    let disk = SimDisk::default();
    let mut log = open(&disk).unwrap();
    // Embed a valid frame of another log, with a high sequence number, at a sector boundary.
    let mut fake = Vec::new();
    format::reserve_frame_header(&mut fake);
    fake.extend_from_slice(b"fake");
    format::write_frame_header_and_padding(&mut fake, 99, 1000);
    let mut hostile = entry(2, 1, 0);
    let data: Vec<u8> = (0..512)
        .flat_map(|pad| {
            let mut shifted = vec![0; pad];
            shifted.extend_from_slice(&fake);
            shifted
        })
        .collect();
    hostile.data = data.into();
    append(&mut log, [hostile]);
    drop(log);
    let mut image = segments(disk.image());
    let segment = file_name_at(&image, image.len() - 1);
    let offset = *frame_offsets(&image[&segment]).last().unwrap();
    image.get_mut(&segment).unwrap()[offset] ^= 1;
    let log = try_open(&image).unwrap();
    assert_eq!(log.last_index().unwrap(), 1);
}

/// Opens a log whose segments are larger than several read chunks.
fn open_large(disk: &SimDisk) -> Result<Log, StartError> {
    let options = Options {
        segment_bytes: 8 << 20,
        applied: 1,
        beginning: &Beginning::Group(vec![1]),
        id: 1,
    };
    Log::open(Arc::new(disk.clone()), &options)
}

#[test]
fn frames_spanning_read_chunks_are_decoded() {
    const PIECE: usize = 1 << 20;
    let disk = SimDisk::default();
    let mut log = open_large(&disk).unwrap();
    let sizes = [
        PIECE - 1200,
        3,
        700,
        PIECE,
        2 * PIECE + 9,
        1,
        PIECE - 40,
        0,
        5,
    ];
    let entries: Vec<_> = (2..)
        .zip(sizes)
        .map(|(i, size)| entry(i, 1, size))
        .collect();
    for entry in &entries {
        append(&mut log, [entry.clone()]);
    }
    drop(log);
    let log = open_large(&disk).unwrap();
    let last = log.last_index().unwrap();
    let context = raft::GetEntriesContext::empty(false);
    assert_eq!(log.entries(2, last + 1, None, context).unwrap(), entries);
}

#[test]
fn data_far_past_log_end_is_detected() {
    const GAP_BYTES: usize = 5 << 19;
    let disk = SimDisk::default();
    let mut log = open_large(&disk).unwrap();
    append(&mut log, [entry(2, 1, 400)]);
    drop(log);
    let image = disk.image();
    let segment = file_name_at(&image, 0);
    let before = frame_offsets(&image[&segment]);
    let end = before.last().unwrap().next_multiple_of(format::SECTOR) + GAP_BYTES;

    let mut torn = image.clone();
    torn.get_mut(&segment).unwrap()[end + 9..end + 90].fill(0xAB);
    let disk = SimDisk::from_image(torn);
    drop(open_large(&disk).unwrap());
    let after = &disk.image()[&segment];
    assert!(frame_offsets(after).len() > before.len());
    assert!(after[end..].iter().all(|byte| *byte == 0));

    let mut damaged = image;
    let later = wrap_in_frame(b"", 1 << 40);
    damaged.get_mut(&segment).unwrap()[end..end + later.len()].copy_from_slice(&later);
    let disk = SimDisk::from_image(damaged.clone());
    assert!(matches!(open_large(&disk), Err(StartError::Damaged(_))));
    assert_eq!(disk.image(), damaged);
}

/// Wraps an arbitrary payload in a valid frame.
fn wrap_in_frame(payload: &[u8], sequence: u64) -> Vec<u8> {
    let mut buffer = Vec::new();
    format::reserve_frame_header(&mut buffer);
    buffer.extend_from_slice(payload);
    format::write_frame_header_and_padding(&mut buffer, 1, sequence);
    buffer
}

/// Opens a log from arbitrary files. Asserts that a failure changes nothing and that no read is larger than a file or a
/// segment.
fn assert_opens_safely(image: Image) {
    let size = image.values().map(Vec::len).max().unwrap_or(0);
    let disk = SimDisk::from_image(image.clone());
    if open(&disk).is_err() {
        assert_eq!(disk.image(), image);
    }
    assert!(disk.largest_read() <= size.max(SEGMENT as usize));
}

proptest! {
    #[test]
    fn arbitrary_bytes_open_safely(
        segments in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..5000), 1..4),
    ) {
        assert_opens_safely((1..).map(format::segment_name).zip(segments).collect());
    }

    #[test]
    fn arbitrary_records_open_safely(
        payloads in prop::collection::vec(
            prop::collection::vec(prop_oneof![0_u8..8, any::<u8>()], 0..200),
            1..5,
        ),
    ) {
        let segment = payloads.iter().zip(1..).flat_map(|(payload, at)| wrap_in_frame(payload, at));
        assert_opens_safely(Image::from([(format::segment_name(1), segment.collect())]));
    }

    #[test]
    fn reordered_records_open_safely(
        moves in prop::collection::vec((0_u8..4, 0_u64..12, 0_u64..4), 0..30),
    ) {
        let segment = moves.iter().zip(1..).flat_map(|((kind, index, term), at)| {
            let position = crate::log::record::Position { index: *index, term: *term };
            let record = match kind {
                0 => Record::Compacted(position),
                1 => Record::HardState(hard_state(*term, 1, *index)),
                2 => Record::Snapshot(position, Default::default()),
                _ => Record::Entry(entry(*index, *term, 3)),
            };
            let mut payload = Vec::new();
            record.encode(&mut payload);
            wrap_in_frame(&payload, at)
        });
        assert_opens_safely(Image::from([(format::segment_name(1), segment.collect())]));
    }

    #[test]
    fn mutated_log_opens_safely(
        changes in prop::collection::vec((0_usize..6, 0_usize..4096, any::<u8>()), 1..6),
    ) {
        let mut image = log_files_without_marker();
        for (segment, at, byte) in changes {
            let segment = file_name_at(&image, segment % image.len());
            if let Some(place) = image.get_mut(&segment).and_then(|content| content.get_mut(at)) {
                *place = byte;
            }
        }
        assert_opens_safely(image);
    }
}
