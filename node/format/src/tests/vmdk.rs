//! Tests of the VMDK safety checks.

use super::*;

fn rejection_for(descriptor: &str) -> String {
    rejection_message("vmdk", &vmdk(descriptor.as_bytes()))
}

#[test]
fn invalid_vmdk_header_is_rejected() {
    for (offset, bytes, reason) in [
        (4, &0u32.to_le_bytes()[..], "version"),
        (4, &4u32.to_le_bytes(), "version"),
        (12, &0u64.to_le_bytes(), "capacity"),
        (12, &u64::MAX.to_le_bytes(), "capacity"),
        (28, &0u64.to_le_bytes(), "second sector"),
        (28, &2u64.to_le_bytes(), "second sector"),
        (28, &(1u64 << 55).to_le_bytes(), "second sector"),
        (36, &0u64.to_le_bytes(), "1 MiB"),
        (36, &2048u64.to_le_bytes(), "1 MiB"),
        (36, &u64::MAX.to_le_bytes(), "1 MiB"),
        (36, &((1u64 << 55) + 1).to_le_bytes(), "1 MiB"),
        // A descriptor that is longer than the file.
        (36, &2047u64.to_le_bytes(), "truncated"),
    ] {
        let mut data = vmdk(DESCRIPTOR.as_bytes());
        put(&mut data, offset, bytes);
        let why = rejection_message("vmdk", &data);
        assert!(why.contains(reason), "{offset} {bytes:?}: {why}");
    }
    for version in 1u32..=3 {
        let mut data = vmdk(DESCRIPTOR.as_bytes());
        put(&mut data, 4, &version.to_le_bytes());
        assert_eq!(accepted("vmdk", &data), ("vmdk", Some(1 << 20)));
    }
}

#[test]
fn largest_allowed_vmdk_descriptor_is_accepted() {
    let mut text = DESCRIPTOR.to_owned();
    while text.len() < 2047 * 512 - 100 {
        text.push_str("# 0123456789012345678901234567890123456789\n");
    }
    let data = vmdk(text.as_bytes());
    assert_eq!(accepted("vmdk", &data), ("vmdk", Some(1 << 20)));
}

#[test]
fn only_allowed_sparse_vmdk_types_are_accepted() {
    for kind in [
        "monolithicFlat",
        "twoGbMaxExtentSparse",
        "twoGbMaxExtentFlat",
        "vmfs",
        "vmfsSparse",
        "fullDevice",
        "partitionedDevice",
        "custom",
        "",
        "monolithicSparse2",
    ] {
        let why = rejection_for(&DESCRIPTOR.replace("monolithicSparse", kind));
        assert!(why.contains("createType is not allowed"), "{kind}: {why}");
    }
    let data = vmdk(DESCRIPTOR.to_uppercase().as_bytes());
    assert_eq!(accepted("vmdk", &data), ("vmdk", Some(1 << 20)));
    let only = |types: &[&str]| InspectionRules {
        vmdk_allowed_types: types.iter().map(|name| (*name).into()).collect(),
        ..rules("vmdk")
    };
    for (types, allowed) in [
        (&["monolithicSparse"][..], true),
        (&["MONOLITHICSPARSE"], true),
        (&["streamOptimized"], false),
        (&[], false),
    ] {
        assert_eq!(inspect(only(types), &data).is_ok(), allowed, "{types:?}");
    }
    // An unsafe type is rejected even if the configuration lists it.
    let flat = vmdk(
        DESCRIPTOR
            .replace("monolithicSparse", "monolithicFlat")
            .as_bytes(),
    );
    assert!(inspect(only(&["monolithicFlat"]), &flat).is_err());
}

#[test]
fn unsafe_or_malformed_vmdk_descriptor_is_rejected() {
    let extent = "RW 2048 SPARSE \"disk.vmdk\"";
    for (from, to, reason) in [
        ("createType=\"monolithicSparse\"\n", "", "no createType"),
        (
            "createType=\"monolithicSparse\"",
            "createType=\"monolithicSparse",
            "not allowed",
        ),
        ("createType=", "createType =", "no createType"),
        (extent, "", "no extent"),
        (extent, "RW 2048 FLAT \"/etc/passwd\" 0", "refers to a path"),
        (extent, "RDONLY 1 FLAT \"../x\" 0", "refers to a path"),
        (
            extent,
            "rw 2048 sparse \"a\"\nNOACCESS 1 FLAT \"b/c\"",
            "refers to a path",
        ),
        (extent, "RW\t2048 SPARSE \"disk.vmdk\"", "unrecognized line"),
        // QEMU treats any whitespace as a word separator.
        (
            extent,
            "RW\t1\tFLAT\t\"/etc/passwd\"\t0\t=",
            "unrecognized line",
        ),
        (extent, "WO 2048 SPARSE \"disk.vmdk\"", "unrecognized line"),
        ("version=1", "version 1", "unrecognized line"),
        ("version=1", "my version=1", "unrecognized line"),
        ("version=1", "vérsion=1", "not ASCII"),
        (
            "version=1",
            "parentFileNameHint=\"/etc/passwd\"",
            "refers to a parent",
        ),
        (
            "# Extent",
            "# parentFileNameHint=\"/etc/passwd\"",
            "refers to a parent",
        ),
        (
            "# Disk",
            "# createType:\"monolithicFlat\"\n# Disk",
            "more than one createType",
        ),
        (
            "ddb.adapterType",
            "ddb.createType=\"vmfs\"\nddb.adapterType",
            "more than one",
        ),
    ] {
        let text = DESCRIPTOR.replacen(from, to, 1);
        assert_ne!(text, DESCRIPTOR, "{from}");
        let why = rejection_for(&text);
        assert!(why.contains(reason), "{to}: {why}");
    }
    // Everything after the first NUL is padding.
    let data = vmdk(format!("{DESCRIPTOR}\0RW 1 FLAT \"/etc/passwd\" 0\n").as_bytes());
    assert_eq!(accepted("vmdk", &data), ("vmdk", Some(1 << 20)));
    let windows = DESCRIPTOR.replace('\n', "\r\n");
    assert_eq!(
        accepted("vmdk", &vmdk(windows.as_bytes())),
        ("vmdk", Some(1 << 20))
    );
}

/// A standalone descriptor whose disk data is a file on the host.
const FLAT: &str = "# Disk DescriptorFile\nversion=1\nCID=fffffffe\nparentCID=ffffffff\n\
    createType=\"monolithicFlat\"\nRW 1 FLAT \"/etc/passwd\" 0\n";

/// Asserts that `data` is rejected whether it is declared as VMDK, as raw, as qcow2 or as a format that cannot be
/// inspected.
#[track_caller]
fn assert_always_rejected(what: &str, data: &[u8]) {
    for declared in ["vmdk", "raw", "ami", "aki", "ploop", "qcow2"] {
        for require_match in [true, false] {
            let rules = InspectionRules {
                require_match,
                ..rules(declared)
            };
            let refused = inspect(rules, data);
            assert!(refused.is_err(), "{what} as {declared}: {refused:?}");
        }
    }
    let why = rejection_message("vmdk", data);
    assert!(why.contains("without its data"), "{what}: {why}");
}

#[test]
fn cve_2022_47951_comment_cannot_hide_descriptor() {
    for comment in [
        &b"# \xe9"[..],
        b"#\xe9",
        b"#\xff\xfe",
        b"# \x01\x7f",
        b"#\x80\n#\x81",
    ] {
        let text = FLAT.as_bytes().split_at(FLAT.find('\n').unwrap()).1;
        assert_always_rejected("in the first line", &[comment, text].concat());
        let before = [b"createType=\"monolithicFlat\"\n", comment, b"\n"].concat();
        let data = [&before, FLAT.as_bytes()].concat();
        assert_always_rejected("behind the word", &data);
        let data = [FLAT.as_bytes(), comment].concat();
        assert_always_rejected("at the end", &data);
    }
}

#[test]
fn cve_2022_47951_create_type_syntax_variants_are_rejected() {
    for sign in [
        "==", "= ", "  ", "\n\"", "\t\t", ":\"", "'\"", "ab", "=\u{e9}", "=", "",
    ] {
        let text = FLAT.replace("=\"monolithicFlat", &format!("{sign}monolithicFlat"));
        assert_ne!(text, FLAT);
        assert_always_rejected(sign, text.as_bytes());
    }
    for word in [
        "createtype",
        "CREATETYPE",
        "ddb.createType",
        "xcreateTypecreateType",
    ] {
        assert_always_rejected(word, FLAT.replace("createType", word).as_bytes());
    }
}

#[test]
fn cve_2022_47951_detects_qemu_readable_descriptors() {
    let flat = FLAT.as_bytes();
    let with_start = |start: &[u8]| [start, flat].concat();
    for (what, data) in [
        ("as it is", flat.to_vec()),
        ("of an allowed type", DESCRIPTOR.as_bytes().to_vec()),
        ("lines of Windows", FLAT.replace('\n', "\r\n").into_bytes()),
        ("no line end", FLAT.trim_end().as_bytes().to_vec()),
        ("spaces first", with_start(b"  \n   \r\n")),
        ("an indented comment", with_start(b"   ")),
        ("tabs first", with_start(b"\t\t\n\x0b\x0c\n")),
        ("empty lines first", with_start(b"\n\n\r\n")),
        ("a byte order mark first", with_start(b"\xef\xbb\xbf")),
        ("binary first", with_start(&[0xff; 300])),
        ("more binary first", with_start(&[0xff; 3000])),
        (
            "10 KB of comments first",
            with_start(&b"# comment\n".repeat(1000)),
        ),
        (
            "one comment of 10 KB first",
            with_start(&[&[b'#'; 10_000][..], b"\n"].concat()),
        ),
        (
            "as late as QEMU reads",
            with_start(&vec![b'\n'; (1 << 20) - 1 - FLAT.find("Type").unwrap() - 4]),
        ),
        ("across the first sector", with_start(&[b'#'; 512 - 75])),
        ("zeros behind", [flat, &[0; 4096]].concat()),
        (
            "3 MiB of text behind",
            [flat, &vec![b'\n'; 3 << 20]].concat(),
        ),
        ("binary behind", [flat, &[0xe9; 700]].concat()),
        ("an ISO behind", {
            let mut data = iso();
            put(&mut data, 0, flat);
            data[flat.len()..32_768].fill(b'\n');
            data
        }),
        ("the word alone", b"createType".to_vec()),
        // QEMU's format probe accepts these, although its reader then cannot use them.
        ("no createType", b"# x\nversion=1\nCID=1\n".to_vec()),
        ("a NUL in a comment", b"#\0\nversion=3\r\n".to_vec()),
        ("version first", [b"version=2\n", flat].concat()),
    ] {
        assert_always_rejected(what, &data);
    }
}

#[test]
fn vmdk_descriptor_keyword_is_detected_at_any_offset() {
    // Prefix the keyword with filler, so that it moves byte by byte across the sector and piece boundaries.
    for before in (0..=1030).step_by(7).chain(480..520) {
        let mut data = vec![b'c'; before];
        data.extend(b"createTYPE");
        for lengths in [&[usize::MAX][..], &[1], &[511, 2], &[512], &[513, 3]] {
            let refused = inspect_in_pieces(rules("raw"), &data, lengths);
            assert!(refused.is_err(), "{before} {lengths:?}");
        }
    }
}

#[test]
fn esx_sparse_file_is_rejected() {
    let mut data = vec![0; 4096];
    put(&mut data, 0, b"COWD\x01\0\0\0");
    // QEMU reads this text and opens the file that it names.
    put(
        &mut data,
        512,
        b"parentFileNameHint=\"/etc/passwd\"\nCID=1\nparentCID=1\n",
    );
    for declared in ["vmdk", "raw", "ami"] {
        let refused = inspect(rules(declared), &data).unwrap_err();
        assert!(refused.0.contains("ESX"), "{declared}: {refused}");
    }
}

#[test]
fn vmdk_descriptor_without_nul_is_rejected() {
    let mut text = DESCRIPTOR.to_owned();
    while text.len() < 1024 {
        text.push('#');
    }
    let mut data = vmdk(text.as_bytes());
    put(&mut data, 36, &2u64.to_le_bytes());
    put(
        &mut data,
        512 + 1024,
        b"\nparentFileNameHint=\"/etc/passwd\"\n",
    );
    assert!(rejection_message("vmdk", &data).contains("does not end with a NUL"));
    // With a terminating NUL, the descriptor ends where the header says it does.
    put(&mut data, 512 + 1023, b"\0");
    assert_eq!(accepted("vmdk", &data), ("vmdk", Some(1 << 20)));
}

#[test]
fn text_merely_resembling_vmdk_descriptor_is_raw() {
    let mut long = b"a line of text\n".repeat(200_000);
    long.extend(DESCRIPTOR.as_bytes());
    let late = [&vec![b'\n'; (1 << 20) - 10], &b"createType"[..]].concat();
    let mut behind_zero = vec![b'x'; 2000];
    behind_zero[1000] = 0;
    behind_zero.extend(FLAT.as_bytes());
    for data in [
        &b"KDM"[..],
        b"COW",
        b"createTyp",
        b"create type",
        b"\0createType=\"x\"",
        b"# comment\nversions=1\n",
        b"#version=1",
        b"a\nversion=1\n",
        &long,
        &late,
        &behind_zero,
    ] {
        assert_eq!(accepted("raw", data), ("raw", Some(data.len() as u64)));
    }
}

#[test]
fn vmdk_footer_must_match_header() {
    let sound = stream_optimized();
    assert_eq!(accepted("vmdk", &sound), ("vmdk", Some(1 << 20)));
    let footer = sound.len() - 1536;
    for (offset, bytes, reason) in [
        (footer + 512, &b"COWD"[..], "differs from the header"),
        (
            footer + 512 + 4,
            &2u32.to_le_bytes(),
            "differs from the header",
        ),
        (
            footer + 512 + 12,
            &4096u64.to_le_bytes(),
            "differs from the header",
        ),
        (
            footer + 512 + 28,
            &2u64.to_le_bytes(),
            "differs from the header",
        ),
        (
            footer + 512 + 36,
            &1u64.to_le_bytes(),
            "differs from the header",
        ),
        (footer + 512 + 56, &u64::MAX.to_le_bytes(), "another footer"),
        (footer + 8, &1u32.to_le_bytes(), "its marker is invalid"),
        (footer + 12, &2u32.to_le_bytes(), "its marker is invalid"),
        (footer + 16, &[1], "its marker is invalid"),
        (footer + 511, &[1], "its marker is invalid"),
        (footer + 1024, &[1], "end-of-stream marker"),
        (footer + 1024 + 8, &[1], "end-of-stream marker"),
        (footer + 1024 + 12, &[3], "end-of-stream marker"),
        (footer + 1535, &[1], "end-of-stream marker"),
    ] {
        let mut data = sound.clone();
        put(&mut data, offset, bytes);
        let why = rejection_message("vmdk", &data);
        assert!(why.contains(reason), "{offset}: {why}");
    }
    // A second footer after the first one replaces it.
    let mut twice = sound.clone();
    let mut second = sound[footer..].to_vec();
    put(&mut second, 512 + 28, &3u64.to_le_bytes());
    twice.extend(second);
    assert!(rejection_message("vmdk", &twice).contains("differs from the header"));
    // QEMU reads the last whole sectors, so it would not use a footer that is not aligned to a sector.
    for more in [1, 100, 511] {
        let mut moved = sound[..footer].to_vec();
        moved.resize(footer + more, 0);
        moved.extend(&sound[footer..]);
        assert!(
            rejection_message("vmdk", &moved).contains("truncated"),
            "{more}"
        );
    }
    for cut in [1, 512, 1536] {
        assert!(
            inspect(rules("vmdk"), &sound[..sound.len() - cut]).is_err(),
            "{cut}"
        );
    }
    // No footer is expected unless the header says that there is one.
    let mut none = vmdk(DESCRIPTOR.as_bytes());
    none.extend([0xff; 2000]);
    assert_eq!(accepted("vmdk", &none), ("vmdk", Some(1 << 20)));
}
