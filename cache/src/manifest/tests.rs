//! Tests of manifests and their encoding.

use proptest::prelude::*;

use super::*;

const MIB: u64 = CHUNK_SIZE as u64;

fn name(byte: u8) -> ChunkName {
    ChunkName([byte; 32])
}

fn build_manifest(chunks: &[ChunkRef], length: u64) -> Manifest {
    let mut manifest = Manifest::default();
    for (index, chunk) in (0..).zip(chunks) {
        manifest.append(*chunk, chunk_len(length, index)).unwrap();
    }
    manifest
}

/// Returns a body with these runs, each given as its kind, its count and the bytes that its digests consist of.
fn build_body(length: u64, runs: &[(u8, u32, Vec<u8>)]) -> Vec<u8> {
    let mut body = b"GLMF\x01\x00\x00\x10\x00".to_vec();
    body.extend(length.to_le_bytes());
    for (kind, count, names) in runs {
        body.push(*kind);
        body.extend(count.to_le_bytes());
        body.extend(names.iter().flat_map(|byte| [*byte; 32]));
    }
    body
}

fn run() -> impl Strategy<Value = (u8, u32, Vec<u8>)> {
    prop_oneof![
        (0..3_u32).prop_map(|count| (0, count, vec![])),
        prop::collection::vec(1..4_u8, 0..3).prop_map(|names| (1, names.len() as u32, names)),
        (0..4_u32, 1..4_u8).prop_map(|(count, name)| (2, count, vec![name])),
    ]
}

fn chunk() -> impl Strategy<Value = ChunkRef> {
    prop_oneof![
        Just(ChunkRef::Zero),
        (1..4_u8).prop_map(|byte| ChunkRef::Data(name(byte))),
    ]
}

proptest! {
    #[test]
    fn manifest_encoding_round_trips(
        chunks in prop::collection::vec(chunk(), 0..60),
        short in 0..MIB,
    ) {
        let length = (chunks.len() as u64 * MIB).saturating_sub(short);
        let manifest = build_manifest(&chunks, length);
        let (name, body) = manifest.encode();
        prop_assert!(body.len() <= Manifest::max_body_bytes(length));
        let decoded = Manifest::decode(name, body.to_vec()).unwrap();
        prop_assert_eq!(&decoded, &manifest);
        prop_assert_eq!(decoded.length(), length);
        prop_assert_eq!(decoded.chunk_count() as usize, chunks.len());
        let mut total = 0;
        for (index, chunk) in (0..).zip(&chunks) {
            prop_assert_eq!(decoded.chunk(index), *chunk);
            total += u64::from(decoded.chunk_len(index));
        }
        prop_assert_eq!(total, length);
        let with_data = (0..).zip(&chunks).filter(|(_, chunk)| **chunk != ChunkRef::Zero);
        prop_assert!(decoded.data_runs().flatten().eq(with_data.map(|(index, _)| index)));
        let names = chunks.chunk_by(PartialEq::eq).filter_map(|equal| equal[0].name());
        prop_assert!(decoded.names().eq(names));
        prop_assert_eq!(decoded.chunk_len(chunks.len() as u32), 0);
    }

    #[test]
    fn only_canonical_manifest_encodings_decode(runs in prop::collection::vec(run(), 0..4)) {
        let mut chunks = Vec::new();
        for (_, count, names) in &runs {
            for index in 0..*count as usize {
                let byte = names.get(index).or(names.first());
                chunks.push(byte.map_or(ChunkRef::Zero, |byte| ChunkRef::Data(name(*byte))));
            }
        }
        let length = chunks.len() as u64 * MIB;
        let body = build_body(length, &runs);
        let is_canonical = build_manifest(&chunks, length).encode().1 == body;
        prop_assert_eq!(Manifest::parse(body).is_some(), is_canonical);
    }

    #[test]
    fn arbitrary_body_is_rejected_or_complete(
        tail in prop::collection::vec(prop_oneof![Just(0_u8), Just(1), Just(2), any::<u8>()], 0..120),
        length in prop_oneof![0..10 * MIB, any::<u64>()],
    ) {
        let mut body = build_body(length, &[]);
        body.extend(tail);
        if let Some(manifest) = Manifest::parse(body) {
            prop_assert_eq!(u64::from(manifest.chunk_count()), length.div_ceil(MIB));
        }
    }

    #[test]
    fn modified_manifest_body_is_rejected(at in any::<prop::sample::Index>(), bit in 0..8_u8) {
        let chunks = [ChunkRef::Zero, ChunkRef::Data(name(1)), ChunkRef::Data(name(2))];
        let (name, body) = build_manifest(&chunks, 3 * MIB).encode();
        let mut body = body.to_vec();
        let at = at.index(body.len());
        body[at] ^= 1 << bit;
        prop_assert_eq!(Manifest::decode(name, body), Err(Error::BadManifest));
    }
}

#[test]
fn longest_manifest_takes_no_further_chunk() {
    let runs = [(0, u32::MAX - 3, vec![]), (2, 3, vec![1])];
    let mut manifest = Manifest::parse(build_body(u64::from(u32::MAX) * MIB, &runs)).unwrap();
    assert!(manifest.memory_bytes() < 200);
    assert_eq!(manifest.chunk(u32::MAX - 1), ChunkRef::Data(name(1)));
    assert_eq!(manifest.append(ChunkRef::Zero, CHUNK_SIZE), None);
}

#[test]
fn truncated_manifest_is_rejected() {
    let body = build_body(3 * MIB, &[(0, 1, vec![]), (1, 2, vec![1, 2])]);
    assert!(Manifest::parse(body.clone()).is_some());
    for length in 0..body.len() {
        assert_eq!(Manifest::parse(body[..length].to_vec()), None, "{length}");
    }
}

#[test]
fn clones_share_the_body_until_one_is_changed() {
    let chunks = [ChunkRef::Data(name(1)), ChunkRef::Data(name(2))];
    let manifest = build_manifest(&chunks[..1], MIB);
    let (digest, body) = manifest.encode();
    let mut clone = manifest.clone();
    assert_eq!(clone.encode().1.as_ptr(), body.as_ptr());

    clone.append(chunks[1], CHUNK_SIZE).unwrap();
    assert_eq!(clone.encode(), build_manifest(&chunks, 2 * MIB).encode());
    assert_eq!(Manifest::decode(digest, body.to_vec()), Ok(manifest));
}

#[test]
fn noncanonical_manifest_encoding_is_rejected() {
    let zeros = |counts: &[u32]| {
        let runs = Vec::from_iter(counts.iter().map(|count| (0, *count, vec![])));
        let body = build_body(2 * MIB, &runs);
        Manifest::decode(ManifestName::from_body(&body), body)
    };
    assert!(zeros(&[2]).is_ok());
    for counts in [&[1, 1][..], &[2, 0], &[0, 2], &[1], &[3], &[u32::MAX, 3]] {
        assert_eq!(zeros(counts), Err(Error::BadManifest), "{counts:?}");
    }
}

#[test]
fn manifest_digest_differs_from_chunk_digest() {
    let (_, body) = build_manifest(&[ChunkRef::Data(name(1))], 5).encode();
    let as_chunk = ManifestName(ChunkName::of([&body]).0);
    assert_eq!(
        Manifest::decode(as_chunk, body.to_vec()),
        Err(Error::BadManifest)
    );
}

#[test]
fn manifest_encoding_matches_documented_layout() {
    let chunks = [
        ChunkRef::Data(name(7)),
        ChunkRef::Zero,
        ChunkRef::Data(name(9)),
        ChunkRef::Data(name(9)),
    ];
    let (_, body) = build_manifest(&chunks, 3 * MIB + 5).encode();
    let expected = [
        b"GLMF\x01\x00\x00\x10\x00".as_slice(),
        &(3 * MIB + 5).to_le_bytes(),
        b"\x01\x01\x00\x00\x00",
        &[7; 32],
        b"\x00\x01\x00\x00\x00",
        b"\x02\x02\x00\x00\x00",
        &[9; 32],
    ];
    assert_eq!(body, expected.concat());
}
