//! Tests of the check for a lost start at the size of real disks. The API tests cover smaller disks.

use super::*;
use crate::ExpectedDisk;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// Inspects an upload of `length` bytes that has zeros between `start` and `end`.
fn inspect_upload(
    expected: ExpectedDisk,
    start: &[u8],
    length: u64,
    end: &[u8],
) -> Result<Inspection, FormatError> {
    let mut inspector = Inspector::for_new_data(rules("raw"))
        .allow_guest_data(false)
        .require_start(expected, false);
    inspector.update(start)?;

    let zeros = vec![0; 4 << 20];
    let mut missing = usize::try_from(length).unwrap() - start.len() - end.len();
    while missing > 0 {
        let piece = missing.min(zeros.len());
        inspector.update(&zeros[..piece])?;
        missing -= piece;
    }
    inspector.update(end)?;
    inspector.finish()
}

const fn snapshot(min_disk: u32, base_size: Option<u64>) -> ExpectedDisk {
    ExpectedDisk::Snapshot {
        min_disk,
        base_size,
    }
}

/// Returns the last sector of a disk of `length` bytes that has a GPT.
fn backup_gpt(length: u64, sector_bytes: u64) -> Vec<u8> {
    let own_sector = length / sector_bytes - 1;
    let entries = own_sector - 128 * 128 / sector_bytes;
    let mut sector = vec![0; usize::try_from(sector_bytes).unwrap()];
    put(&mut sector, 0, b"EFI PART");
    put(&mut sector, 24, &own_sector.to_le_bytes());
    put(&mut sector, 72, &entries.to_le_bytes());
    put(&mut sector, 80, &[128, 0, 0, 0, 128, 0, 0, 0]);
    sector
}

#[test]
fn saved_disk_is_accepted_only_with_its_start() {
    let base = 2252 * MIB + 512;
    for (expected, length) in [
        (snapshot(1, None), GIB),
        (snapshot(20, Some(base)), 20 * GIB),
        // The server was resized after it had got its `min_disk`.
        (snapshot(1, Some(base)), 3 * GIB),
        // The flavor has no root disk.
        (snapshot(0, Some(base)), base),
        (snapshot(10, Some(base)), base),
        (snapshot(0, Some(base)), 2256 * MIB),
        (ExpectedDisk::Volume, 2 * GIB),
        // The LUKS header is in addition to the volume's size.
        (ExpectedDisk::Volume, GIB + 2_068_480),
        (ExpectedDisk::PossibleVolume, GIB),
        // The backend rounds up to cylinders of 1920 KiB.
        (ExpectedDisk::PossibleVolume, 547 * 1920 * 1024),
    ] {
        for start in [Vec::new(), luks(), mbr(), gpt()] {
            let whole = inspect_upload(expected, &start, length, &[]);
            assert!(whole.is_ok(), "{expected:?}, {length}: {whole:?}");
        }

        // The rest may well begin with an encrypted partition or a compressed file.
        for start in [Vec::new(), luks(), b"\x1f\x8b\x08".to_vec()] {
            for rest in [length - 4 * MIB, length - 600 * MIB] {
                let refused = inspect_upload(expected, &start, rest, &[]).unwrap_err();
                assert!(refused.0.contains(&format!("{rest} bytes")), "{refused}");
                assert!(refused.0.contains("X-OpenStack-Image-Size"), "{refused}");
            }
        }
    }
}

#[test]
fn snapshot_that_has_lost_whole_gib_is_smaller_than_its_min_disk() {
    let refused = inspect_upload(snapshot(3, None), &[], 2 * GIB, &[]).unwrap_err();
    assert!(refused.0.contains("min_disk of 3 GiB"), "{refused}");
}

#[test]
fn partition_table_shows_the_start_of_a_disk_of_any_size() {
    // A second entry beside the protective one fails the safety check.
    let mut hybrid = gpt();
    put(&mut hybrid, 466, &[0x0c]);
    put(&mut hybrid, 512, b"EFI PART");

    for expected in [snapshot(10, None), ExpectedDisk::Volume] {
        for start in [&mbr(), &gpt(), &hybrid] {
            inspect_upload(expected, start, 700 * MIB, &[]).unwrap();
        }
    }
}

#[test]
fn luks_header_shows_the_start_of_an_encrypted_volume_of_any_size() {
    let expected = ExpectedDisk::EncryptedVolume;
    inspect_upload(expected, &luks(), 700 * MIB, &[]).unwrap();
    inspect_upload(expected, &[], 700 * MIB, &[]).unwrap_err();

    // The provider `plain` writes no header.
    inspect_upload(expected, &[], GIB, &[]).unwrap();
}

#[test]
fn encrypted_volume_that_has_lost_a_part_of_its_header_is_refused() {
    let expected = ExpectedDisk::EncryptedVolume;
    // These are the sizes of the headers of LUKS1 and LUKS2.
    for header in [2_068_480, 16 * MIB] {
        inspect_upload(expected, &luks(), GIB + header, &[]).unwrap();
        for lost in [64 << 10, MIB] {
            let refused = inspect_upload(expected, &[], GIB + header - lost, &[]).unwrap_err();
            assert!(refused.0.contains("LUKS header"), "{refused}");
        }
    }
}

/// Returns the starts of an ext4 and an XFS file system of `length` bytes.
fn file_systems(length: u64) -> [Vec<u8>; 2] {
    let blocks = length / 4096;
    let mut ext4 = vec![0; 4096];
    put(&mut ext4, 1028, &blocks.to_le_bytes()[..4]);
    put(&mut ext4, 1048, &[2]);
    put(&mut ext4, 1080, b"\x53\xef");

    let mut xfs = vec![0; 4096];
    put(&mut xfs, 0, b"XFSB\0\0\x10\0");
    put(&mut xfs, 8, &blocks.to_be_bytes());
    [ext4, xfs]
}

#[test]
fn file_system_that_fills_a_disk_of_an_odd_size_shows_its_start() {
    let length = 700 * MIB;
    for expected in [snapshot(1, None), ExpectedDisk::PossibleVolume] {
        for start in file_systems(length) {
            inspect_upload(expected, &start, length, &[]).unwrap();
            inspect_upload(expected, &start, length + MIB, &[]).unwrap();

            // The rest of a disk begins with a spare superblock, or with a partition that is not the last.
            inspect_upload(expected, &start, length - MIB, &[]).unwrap_err();
            inspect_upload(expected, &start, length + 100 * MIB, &[]).unwrap_err();

            // The rest begins with the last partition of a GPT.
            inspect_upload(expected, &start, length, &backup_gpt(GIB, 512)).unwrap_err();
        }

        // Only the first MiB of a partitioned disk is missing.
        for start in file_systems(GIB - MIB) {
            inspect_upload(expected, &start, GIB - MIB, &[]).unwrap_err();
        }
    }
}

#[test]
fn backup_gpt_reveals_a_loss_that_leaves_a_plausible_size() {
    for sector_bytes in [512, 4096] {
        let end = backup_gpt(2 * GIB, sector_bytes);
        for expected in [ExpectedDisk::Raw, ExpectedDisk::Volume] {
            let refused = inspect_upload(expected, &[], GIB, &end).unwrap_err();
            assert!(refused.0.contains("2147483648 bytes"), "{refused}");

            // A guest has wiped the start of its disk, or keeps a smaller disk at the end of it.
            inspect_upload(expected, &[], 2 * GIB, &end).unwrap();
            inspect_upload(expected, &[], 3 * GIB, &end).unwrap();
        }
    }

    // Padding after a header of a small sector does not make it that of a large one.
    let padded = [backup_gpt(GIB, 512), vec![0; 3584]].concat();
    inspect_upload(ExpectedDisk::Raw, &[], GIB + 3584, &padded).unwrap();
}
