//! Tests of the detection and safety checks of each format except VMDK.

use super::*;

#[test]
fn qcow2_with_external_files_is_rejected() {
    for offset in 8..16 {
        let mut data = qcow2(3);
        data[offset] = 1;
        assert!(
            rejection_message("qcow2", &data).contains("backing file"),
            "byte {offset}"
        );
        let mut data = qcow2(2);
        data[offset] = 1;
        assert!(
            rejection_message("qcow2", &data).contains("backing file"),
            "byte {offset}"
        );
    }
    let mut data = qcow2(3);
    data[79] = 0b100;
    assert!(rejection_message("qcow2", &data).contains("external data file"));
}

#[test]
fn qcow2_with_unknown_features_is_refused() {
    for bit in 0..64u32 {
        let mut data = qcow2(3);
        put(&mut data, 72, &(1u64 << bit).to_be_bytes());
        let verdict = inspect(rules("qcow2"), &data);
        assert_eq!(
            verdict.is_ok(),
            [0, 1, 3, 4].contains(&bit),
            "bit {bit}: {verdict:?}"
        );
        // Version 2 has no field for incompatible features.
        put(&mut data, 4, &2u32.to_be_bytes());
        assert!(inspect(rules("qcow2"), &data).is_ok(), "bit {bit}");
    }
    for version in [0, 1, 4, u32::MAX] {
        assert!(
            rejection_message("qcow2", &qcow2(version)).contains("version"),
            "{version}"
        );
    }
}

#[test]
fn qed_is_never_allowed() {
    assert!(rejection_message("qed", &qed()).contains("not allowed"));
}

#[test]
fn luks_of_another_version_is_refused() {
    for version in [0u16, 2, 256] {
        let mut data = luks();
        put(&mut data, 6, &version.to_be_bytes());
        assert!(
            rejection_message("luks", &data).contains("version"),
            "{version}"
        );
    }
    let mut data = luks();
    put(&mut data, 104, &u32::MAX.to_be_bytes());
    assert_eq!(accepted("luks", &data), ("luks", None));
}

#[test]
fn invalid_partition_tables_are_rejected() {
    let with = |base: Vec<u8>, offset: usize, bytes: &[u8]| {
        let mut data = base;
        put(&mut data, offset, bytes);
        data
    };
    for (data, reason) in [
        (with(mbr(), 446, &[0x81]), "invalid boot flag"),
        (with(mbr(), 446 + 48, &[1]), "invalid boot flag"),
        (with(mbr(), 450, &[0]), "no partition"),
        (with(gpt(), 447, &[1]), "start CHS"),
        (with(gpt(), 448, &[1]), "start CHS"),
        (with(gpt(), 449, &[1]), "start CHS"),
        (with(gpt(), 454, &[2]), "start LBA"),
        (with(gpt(), 457, &[1]), "start LBA"),
        (with(gpt(), 466, &[0x83]), "other partitions"),
        // A protective partition that is not the first entry.
        (
            with(with(gpt(), 446, &[0; 16]), 462, &gpt()[446..462]),
            "other partitions",
        ),
    ] {
        let why = rejection_message("gpt", &data);
        assert!(
            why.contains(reason) && why.contains("(mbr)"),
            "{reason}: {why}"
        );
        let tolerant = |declared| InspectionRules {
            gpt_nonfatal: vec!["mbr".into()],
            ..rules(declared)
        };
        assert!(inspect(tolerant("gpt"), &data).is_ok(), "{reason}");
        assert!(inspect(tolerant("raw"), &data).is_ok(), "{reason}");
        let other = InspectionRules {
            gpt_nonfatal: vec!["gptmbr".into()],
            ..rules("gpt")
        };
        assert!(inspect(other, &data).is_err(), "{reason}");
        // Kernels and ramdisks are accepted anyway, because they can start with what looks like a bad boot sector.
        assert!(inspect(rules("aki"), &data).is_ok(), "{reason}");
        assert!(inspect(rules("ari"), &data).is_ok(), "{reason}");
        assert!(inspect(rules("ami"), &data).is_err(), "{reason}");
    }
}

#[test]
fn fat_is_not_detected_as_gpt() {
    let mut data = mbr();
    data[446] = 0x42;
    data[0x10] = 2;
    data[0x15] = 0xf8;
    assert_eq!(accepted("raw", &data), ("raw", Some(4096)));
    data[0x15] = 0xf0;
    assert!(inspect(rules("raw"), &data).is_err());
}

#[test]
fn volume_descriptor_identifies_iso() {
    for signature in [b"CD001", b"BEA01", b"NSR02", b"NSR03"] {
        let mut data = iso();
        put(&mut data, 32769, signature);
        assert_eq!(accepted("iso", &data), ("iso", Some(40960)));
        // A descriptor other than the primary one gives no size.
        data[32768] = 0;
        assert_eq!(accepted("iso", &data), ("iso", None));
    }
    let mut data = iso();
    put(&mut data, 32769, b"CD002");
    assert_eq!(accepted("raw", &data), ("raw", Some(40960)));
    assert_eq!(accepted("raw", &iso()[..34815]), ("raw", Some(34815)));
    assert_eq!(accepted("iso", &iso()[..34816]), ("iso", Some(40960)));
}

#[test]
fn unsafe_vhd_types_are_rejected() {
    let of_type = |at: usize, kind: u32| {
        let mut data = vhd();
        put(&mut data, at + 60, &kind.to_be_bytes());
        data
    };
    let footer = vhd().len() - 512;
    for at in [0, footer] {
        assert_eq!(accepted("vhd", &of_type(at, 2)), ("vhd", Some(3 << 20)));
        assert!(rejection_message("vhd", &of_type(at, 4)).contains("parent"));
        for kind in [0, 1, 5, 6, u32::MAX] {
            let why = rejection_message("vhd", &of_type(at, kind));
            assert!(why.contains("(disk_type)"), "{kind}: {why}");
        }
    }
    // Without a footer, readers use the copy at the start.
    assert_eq!(accepted("vhd", &vhd()[..footer]).0, "vhd");
    // The rejection is certain as soon as the header has arrived.
    let mut inspector = Inspector::new(rules("vhd"));
    assert!(inspector.update(&of_type(0, 4)[..512]).is_err());
}

#[test]
fn vhdx_with_parent_is_rejected() {
    let with = |offset: usize, bytes: &[u8]| {
        let mut data = vhdx();
        put(&mut data, offset, bytes);
        data
    };
    let flags = VHDX_METADATA + 0x1_0000 + 4;
    for (word, safe) in [(0u32, true), (1, true), (2, false), (3, false)] {
        let data = with(flags, &word.to_le_bytes());
        if safe {
            assert_eq!(accepted("vhdx", &data).1, Some(7 << 30))
        } else {
            assert!(rejection_message("vhdx", &data).contains("parent"))
        }
    }
    let mut data = with(VHDX_METADATA + 10, &3u16.to_le_bytes());
    let locator = [
        0x2d, 0x5f, 0xd3, 0xa8, 0x0b, 0xb3, 0x4d, 0x45, 0xab, 0xf7, 0xd3, 0xd8, 0x48, 0x34, 0xab,
        0x0c,
    ];
    put(&mut data, VHDX_METADATA + 96, &locator);
    put(&mut data, VHDX_METADATA + 112, &0x1_0010u32.to_le_bytes());
    assert!(rejection_message("vhdx", &data).contains("parent"));
}

#[test]
fn invalid_vhdx_tables_are_rejected() {
    const TABLE: usize = 192 * 1024;
    let parameters = &vhdx()[VHDX_METADATA + 64..VHDX_METADATA + 80];
    for (offset, bytes) in [
        (TABLE, &b"regx"[..]),
        (TABLE + 8, &2048u32.to_le_bytes()),
        (TABLE + 8, &u32::MAX.to_le_bytes()),
        (TABLE + 8, &1u32.to_le_bytes()),
        (TABLE + 48, &[0; 16]),
        // The metadata offset points into data that has already been read.
        (TABLE + 64, &0u64.to_le_bytes()),
        (TABLE + 64, &(320 * 1024 - 1u64).to_le_bytes()),
        // The two region tables give different offsets, or only one of them gives an offset.
        (TABLE + 64, &(1u64 << 20).to_le_bytes()),
        (TABLE + 0x1_0000 + 64, &(1u64 << 20).to_le_bytes()),
        (TABLE + 0x1_0000 + 48, &[0; 16]),
        (VHDX_METADATA, b"metadatx"),
        (VHDX_METADATA + 10, &0u16.to_le_bytes()),
        (VHDX_METADATA + 10, &1u16.to_le_bytes()),
        (VHDX_METADATA + 10, &u16::MAX.to_le_bytes()),
        (VHDX_METADATA + 32, &[0; 16]),
        (VHDX_METADATA + 48, &0xffffu32.to_le_bytes()),
        (VHDX_METADATA + 64, &[0; 16]),
        (VHDX_METADATA + 80, &0xffffu32.to_le_bytes()),
        // A duplicate entry.
        (VHDX_METADATA + 32, parameters),
    ] {
        let mut data = vhdx();
        put(&mut data, offset, bytes);
        let why = rejection_message("vhdx", &data);
        assert!(why.contains("(metadata)"), "{offset}: {why}");
    }
    // A second region table without the signature is accepted, because VHDX readers ignore it too.
    let mut data = vhdx();
    put(&mut data, TABLE + 0x1_0000, b"regx");
    assert_eq!(accepted("vhdx", &data), ("vhdx", Some(7 << 30)));
}

#[test]
fn vhdx_that_points_beyond_its_end_is_refused() {
    const TABLE: usize = 192 * 1024;
    for start in [4u64 << 20, u64::MAX, u64::MAX - (64 << 10)] {
        let mut data = vhdx();
        put(&mut data, TABLE + 64, &start.to_le_bytes());
        put(&mut data, TABLE + 0x1_0000 + 64, &start.to_le_bytes());
        assert!(
            rejection_message("vhdx", &data).contains("truncated"),
            "{start}"
        );
    }
    let mut data = vhdx();
    put(&mut data, VHDX_METADATA + 48, &u32::MAX.to_le_bytes());
    assert!(rejection_message("vhdx", &data).contains("truncated"));
}

/// A file that ends within its header is rejected, because a program that reads missing bytes as zeros would open it.
#[test]
fn truncated_disk_image_headers_are_rejected() {
    for (format, data, magic) in [
        ("qcow2", qcow2(3), 4),
        ("qed", qed(), 4),
        ("vhd", vhd(), 8),
        ("luks", luks(), 6),
        ("vhdx", vhdx(), 8),
        ("vmdk", vmdk(DESCRIPTOR.as_bytes()), 4),
    ] {
        for length in [magic, magic + 1, 100, 511] {
            let why = rejection_message(format, &data[..length]);
            assert!(why.contains("truncated"), "{format} {length}: {why}");
        }
        assert_eq!(accepted("raw", &data[..magic - 1]).0, "raw", "{format}");
    }
    // These formats cannot refer to other files, so when truncated they are just raw data.
    for data in [vdi(), mbr()] {
        assert_eq!(accepted("raw", &data[..511]), ("raw", Some(511)));
    }
}

#[test]
fn qcow1_without_backing_file_is_accepted() {
    let mut data = qcow2(1);
    put(&mut data, 32, &[12, 9]);
    assert_eq!(accepted("qcow", &data), ("qcow", Some(10 << 30)));
    assert!(inspect(rules("qcow2"), &data).is_err());
    data[15] = 48;
    assert!(rejection_message("qcow", &data).contains("backing file"));
}

#[test]
fn footer_identifies_fixed_vhd() {
    let fixed = |disk: &[u8], kind: u32| {
        let mut footer = vhd()[..512].to_vec();
        put(&mut footer, 48, &(disk.len() as u64).to_be_bytes());
        put(&mut footer, 60, &kind.to_be_bytes());
        [disk, footer.as_slice()].concat()
    };
    for disk in [vec![0; 4096], mbr(), gpt(), hybrid(&mbr())] {
        let size = Some(disk.len() as u64);
        assert_eq!(accepted("vhd", &fixed(&disk, 2)), ("vhd", size));
        for (data, reason) in [
            (fixed(&disk, 4), "parent"),
            (fixed(&disk, 3), "dynamic"),
            (fixed(&disk, 2)[512..].to_vec(), "truncated"),
        ] {
            let refused = inspect(rules("vhd"), &data).unwrap_err();
            assert!(refused.0.contains(reason), "{refused}");
        }
    }
    // A reader that probes the format would treat this as qcow2.
    assert!(inspect(rules("vhd"), &fixed(&qcow2(3), 2)).is_err());
}

#[test]
fn known_boot_sectors_need_no_partition_table() {
    for (offset, magic) in [
        (514, "HdrS"),
        (3, "NTFS    "),
        (3, "EXFAT   "),
        (54, "FAT12"),
        (82, "FAT32"),
    ] {
        let mut data = vec![0xff; 4096];
        put(&mut data, 510, &[0x55, 0xaa]);
        assert!(inspect(rules("raw"), &data).is_err());
        put(&mut data, offset, magic.as_bytes());
        assert_eq!(accepted("raw", &data), ("raw", Some(4096)), "{magic}");
    }
}

#[test]
fn vmdk_allows_non_ascii_names() {
    let named = |name: &str| vmdk(DESCRIPTOR.replace("disk.vmdk", name).as_bytes());
    assert_eq!(
        accepted("vmdk", &named("café.vmdk")),
        ("vmdk", Some(1 << 20))
    );
    assert!(rejection_message("vmdk", &named("/café.vmdk")).contains("path"));
}

#[test]
fn format_rejection_names_relevant_config_key() {
    let mut no_partition = mbr();
    no_partition[450] = 0;
    let no_types = InspectionRules {
        vmdk_allowed_types: Vec::new(),
        ..rules("vmdk")
    };
    for (rules, data, setting) in [
        (
            rules("raw"),
            no_partition,
            "image_format.gpt_safety_checks_nonfatal",
        ),
        (
            rules("qcow2"),
            vdi(),
            "image_format.require_image_format_match",
        ),
        (
            no_types,
            stream_optimized(),
            "image_format.vmdk_allowed_types",
        ),
    ] {
        let refused = inspect(rules, &data).unwrap_err();
        assert!(refused.0.contains(setting), "{refused}");
    }
}
