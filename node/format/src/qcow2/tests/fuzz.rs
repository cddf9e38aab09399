//! Compares the reader with `qemu-img convert` on generated and mutated files.
//!
//! `GLIMPSE_QCOW2_FILES` is the number of files. `GLIMPSE_QCOW2_SEED` is the seed of the first, and each further file
//! has the next seed. Every hundredth file has a large disk.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    ops::Range,
    os::unix::fs::FileExt as _,
    panic::catch_unwind,
    path::Path,
    process::Command,
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};

use super::{
    Builder, COPIED_FLAG, Deflate, MIB, Qcow2Error, ZERO_FLAG, Zstd, load, read_chunk, read_range,
};
use crate::qcow2::CHUNK_SIZE;

fn is_zero(chunk: &[u8]) -> bool {
    // Slices are compared by memcmp, which is fast in every build.
    chunk == vec![0_u8; chunk.len()]
}

fn choose<T: Clone>(random: &mut StdRng, choices: &[T]) -> T {
    choices[random.random_range(0..choices.len())].clone()
}

/// Returns a random pattern that repeats. Small alphabets make the compressors use Huffman codes.
fn cluster_data(random: &mut StdRng, length: usize) -> Vec<u8> {
    let mask = choose(random, &[0_u8, 3, 31, 255]);
    let period = choose(random, &[1_usize, 37, 300, 1500]);
    let pattern = Vec::from_iter((0..period).map(|_| random.random::<u8>() & mask));
    let mut data = pattern.repeat(length.div_ceil(period));
    data.truncate(length);
    data
}

fn generate(random: &mut StdRng) -> Builder {
    let (version, compression) = choose(random, &[(2, Deflate), (3, Deflate), (3, Zstd)]);
    // Large clusters are rare, because they take the most time.
    let max_bits: u32 = if random.random_bool(0.05) { 20 } else { 16 };
    let cluster_size = 1_usize << random.random_range(12..=max_bits);
    let max_size = choose(random, &[MIB / 16, MIB / 2, 5 * MIB]);
    let size = 512 * random.random_range(1..=max_size / 512);
    let mut builder = Builder::new(version, compression, cluster_size, size);
    for _ in 0..random.random_range(0..10_u32) {
        let number = random.random_range(0..size.div_ceil(cluster_size));
        let data = cluster_data(random, cluster_size);
        if random.random_bool(0.03) {
            builder.pad_to(MIB - random.random_range(0..100_usize));
        }
        match random.random_range(0..6_u32) {
            0 if version == 3 => builder.add_plain(number, &data, ZERO_FLAG),
            0 | 1 => builder.add_plain(number, &data, COPIED_FLAG),
            _ => builder.add_compressed(number, &data),
        }
    }
    builder
}

/// Returns a disk of up to 4 TiB with more than 256 tables, and few clusters.
fn generate_large(random: &mut StdRng) -> Builder {
    let (cluster_size, size) = choose(
        random,
        &[(4096, 20 << 30), (16_384, 600 << 30), (65_536, 4 << 40)],
    );
    let size: usize = size - 512 * random.random_range(0..1000_usize);
    let mut builder = Builder::new(3, Deflate, cluster_size, size);
    let clusters: usize = size.div_ceil(cluster_size);
    for table in 0..300 {
        let number = clusters - 1 - table * (clusters / 300);
        let data = cluster_data(random, cluster_size);
        match table % 40 {
            0 => builder.add_compressed(number, &data),
            19 => builder.add_plain(number, &data, COPIED_FLAG),
            _ => builder.add_plain(number, &data, ZERO_FLAG),
        }
    }
    builder
}

fn mutate(random: &mut StdRng, file: &mut Vec<u8>, structures: &[Range<usize>]) {
    for _ in 0..random.random_range(1..=2_u32) {
        let part = match random.random_range(0..8_u32) {
            0 => 0..128,
            1 => 0..file.len(),
            _ => choose(random, structures),
        };
        let at = random.random_range(part.clone());
        let other = choose(random, structures);
        match random.random_range(0..4_u32) {
            0 if other.len() <= part.len() => file.copy_within(other, part.start),
            1 => file[at] = choose(random, &[0, 1, 0x40, 0x80, 0xff]),
            _ => file[at] ^= 1_u8 << random.random_range(0..8_u32),
        }
    }
    if random.random_bool(0.1) {
        let max_cut = choose(random, &[4, 600, file.len() - 1]);
        file.truncate(file.len() - random.random_range(1..=max_cut));
    }
}

/// Runs `qemu-img convert` on `file`, and writes the result to `output` in the folder.
fn convert(folder: &Path, file: &[u8], options: &str) {
    fs::write(folder.join("input"), file).unwrap();
    let mut command = Command::new("qemu-img");
    command
        .args(["convert", "-f", "qcow2"])
        .args(options.split(' '));
    let output = command
        .args(["input", "output"])
        .current_dir(folder)
        .output()
        .unwrap();
    assert!(output.status.success(), "QEMU refuses the file: {output:?}");
}

/// Panics if the reader accepts the file, unless QEMU makes the same disk of it.
fn compare(random: &mut StdRng, folder: &Path, file: &[u8]) -> Result<(), Qcow2Error> {
    let disk = load(file)?;
    let mut chunks = BTreeMap::new();
    for (index, extent) in &disk.chunks {
        let chunk = read_chunk(&disk, file, *index)?;
        // A part that begins in a cluster, and ends anywhere.
        let cluster = choose(random, extent.clusters());
        let start = random.random_range(cluster.target);
        let end = random.random_range(start..=chunk.len());
        let offset = extent.range().start;
        let part = read_range(&disk, file, offset + start as u64..offset + end as u64);
        assert!(
            part == Ok(chunk.slice(start..end)),
            "a part of chunk {index} differs"
        );
        chunks.insert(*index, chunk);
    }
    convert(folder, file, "-O raw");
    let raw = File::open(folder.join("output")).unwrap();
    assert_eq!(raw.metadata().unwrap().len(), disk.layout.size());
    // A mutated size can be huge, so the holes in QEMU's file are not read.
    let mut next = 0;
    loop {
        let offset = match seek(&raw, SeekFrom::Data(next)) {
            Err(Errno::NXIO) => break,
            found => found.unwrap() / CHUNK_SIZE * CHUNK_SIZE,
        };
        let index = (offset / CHUNK_SIZE) as u32;
        let mut expected = vec![0_u8; CHUNK_SIZE.min(disk.layout.size() - offset) as usize];
        raw.read_exact_at(&mut expected, offset).unwrap();
        match chunks.remove(&index) {
            Some(chunk) => assert!(chunk == expected, "chunk {index} differs"),
            None => assert!(is_zero(&expected), "chunk {index} has data"),
        }
        next = offset + CHUNK_SIZE;
    }
    assert!(
        chunks.values().all(|chunk| is_zero(chunk)),
        "QEMU has a hole where the reader has data"
    );
    Ok(())
}

/// Checks the file with this seed, and returns the outcome.
fn check(seed: u64) -> String {
    let random = &mut StdRng::seed_from_u64(seed);
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let is_large = seed % 100 == 99;
    let Builder {
        mut file,
        mut structures,
        ..
    } = if is_large {
        generate_large(random)
    } else {
        generate(random)
    };
    if !is_large && random.random_bool(0.1) {
        let options = choose(
            random,
            &[
                "-c",
                "-c -o compat=0.10",
                "-c -o compression_type=zstd,cluster_size=8k",
                "-o preallocation=metadata,lazy_refcounts=on",
            ],
        );
        convert(folder, &file, &format!("-O qcow2 {options}"));
        file = fs::read(folder.join("output")).unwrap();
        structures = vec![0..512, file.len() - 1024..file.len()];
    }
    if is_large || random.random_bool(0.25) {
        compare(random, folder, &file).unwrap();
        return "unchanged and equal".to_owned();
    }
    mutate(random, &mut file, &structures);
    match compare(random, folder, &file) {
        Ok(()) => "mutated and equal".to_owned(),
        Err(cause) => format!("refused: {cause}"),
    }
}

#[test]
#[ignore = "needs qemu-img: stage nova"]
fn accepted_files_match_qemu_conversion() {
    let variable = |name: &str| {
        std::env::var(name)
            .ok()
            .map(|text| text.parse::<u64>().unwrap())
    };
    let first = variable("GLIMPSE_QCOW2_SEED").unwrap_or(0);
    let mut outcomes = BTreeMap::<String, u32>::new();
    let mut failed = Vec::new();
    for seed in first..first + variable("GLIMPSE_QCOW2_FILES").unwrap_or(1000) {
        match catch_unwind(|| check(seed)) {
            Ok(outcome) => *outcomes.entry(outcome).or_default() += 1,
            Err(_) => failed.push(seed),
        }
    }
    println!("{outcomes:#?}");
    assert!(
        failed.is_empty(),
        "replay with GLIMPSE_QCOW2_FILES=1 and GLIMPSE_QCOW2_SEED set to one of {failed:?}"
    );
}
