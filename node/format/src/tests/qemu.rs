//! Tests with images that `qemu-img` creates.

use std::process::Command;

use super::*;

const SIZE: u64 = 8 << 20;

fn create(dir: &std::path::Path, name: &str, arguments: &[&str]) -> Vec<u8> {
    let path = dir.join(name);
    let make = || {
        let output = Command::new("qemu-img")
            .args(["create", "-q"])
            .args(arguments)
            .arg(&path)
            .arg(SIZE.to_string())
            // The names of other files are relative to this directory.
            .current_dir(dir)
            .output()
            .expect("qemu-img starts");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        (output.status.success(), stderr)
    };
    // For LUKS, `qemu-img` benchmarks the CPU and fails if the machine is too busy, so retry.
    let (mut made, mut stderr) = make();
    for _ in 0..4 {
        if stderr.contains("Unable to get accurate CPU usage") {
            (made, stderr) = make();
        }
    }
    assert!(made, "{arguments:?}: {stderr}");
    std::fs::read(path).unwrap()
}

#[test]
#[ignore = "needs qemu-img: cargo xtask test --stage clients"]
fn qemu_images_are_classified_correctly() {
    let dir = tempfile::tempdir().unwrap();
    for (format, arguments) in [
        ("qcow2", &["-f", "qcow2"][..]),
        ("qcow2", &["-f", "qcow2", "-o", "compat=0.10"]),
        (
            "qcow2",
            &[
                "-f",
                "qcow2",
                "-o",
                "compression_type=zstd,lazy_refcounts=on",
            ],
        ),
        ("qcow2", &["-f", "qcow2", "-o", "extended_l2=on"]),
        ("qcow", &["-f", "qcow"]),
        ("vmdk", &["-f", "vmdk"]),
        ("vmdk", &["-f", "vmdk", "-o", "subformat=streamOptimized"]),
        ("vdi", &["-f", "vdi"]),
        ("vdi", &["-f", "vdi", "-o", "static=on"]),
        ("vhd", &["-f", "vpc", "-o", "force_size=on"]),
        ("vhdx", &["-f", "vhdx"]),
        ("raw", &["-f", "raw"]),
    ] {
        let data = create(dir.path(), "image", arguments);
        assert_eq!(
            accepted(format, &data),
            (format, Some(SIZE)),
            "{arguments:?}"
        );
        assert_eq!(
            accepted("raw", &data),
            (format, Some(data.len() as u64)),
            "{arguments:?}"
        );
    }
    let fixed = ["-f", "vpc", "-o", "subformat=fixed,force_size=on"];
    assert_eq!(
        accepted("vhd", &create(dir.path(), "fixed", &fixed)),
        ("vhd", Some(SIZE))
    );
    let named = create(dir.path(), "café.vmdk", &["-f", "vmdk"]);
    assert_eq!(accepted("vmdk", &named), ("vmdk", Some(SIZE)));
    create(dir.path(), "base.qcow2", &["-f", "qcow2"]);
    create(dir.path(), "base.vmdk", &["-f", "vmdk"]);
    let secret = ["--object", "secret,id=s,data=secret"];
    for (format, arguments, reason) in [
        (
            "qcow2",
            &["-f", "qcow2", "-F", "qcow2", "-b", "base.qcow2"][..],
            "backing file",
        ),
        (
            "qcow2",
            &[
                "-f",
                "qcow2",
                "-o",
                "compat=0.10",
                "-F",
                "qcow2",
                "-b",
                "base.qcow2",
            ],
            "backing file",
        ),
        (
            "qcow2",
            &["-f", "qcow2", "-o", "data_file=data.raw"],
            "external data file",
        ),
        (
            "qcow",
            &["-f", "qcow", "-F", "qcow2", "-b", "base.qcow2"],
            "backing file",
        ),
        ("qed", &["-f", "qed"], "not allowed"),
        (
            "vmdk",
            &["-f", "vmdk", "-F", "vmdk", "-b", "base.vmdk"],
            "refers to a parent",
        ),
        (
            "vmdk",
            &["-f", "vmdk", "-o", "subformat=monolithicFlat"],
            "without its data",
        ),
        (
            "vmdk",
            &["-f", "vmdk", "-o", "subformat=twoGbMaxExtentSparse"],
            "without its data",
        ),
    ] {
        let data = create(dir.path(), "unsafe", arguments);
        let why = rejection_message(format, &data);
        assert!(why.contains(reason), "{arguments:?}: {why}");
    }
    let encrypted = ["-f", "luks", "-o", "key-secret=s,iter-time=10"];
    let data = create(dir.path(), "luks", &[&secret[..], &encrypted].concat());
    assert_eq!(accepted("luks", &data), ("luks", Some(SIZE)));
}

/// Returns true if `qemu-img` opens the file as a VMDK. `format` holds the arguments, if any, that tell it the format.
fn qemu_opens(path: &std::path::Path, format: &[&str]) -> bool {
    let output = Command::new("qemu-img")
        .arg("info")
        .args(format)
        .arg(path)
        .output()
        .expect("qemu-img starts");
    let text = String::from_utf8_lossy(&output.stdout);
    output.status.success() && text.contains("file format: vmdk")
}

#[test]
#[ignore = "needs qemu-img: cargo xtask test --stage clients"]
fn descriptors_readable_by_qemu_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("image");
    std::fs::write(dir.path().join("secret"), [7; 512]).unwrap();
    let long = [&[b'#'; 10_000][..], b"\n"].concat();
    let starts = [
        &b""[..],
        b"# Disk DescriptorFile\n",
        b"#\xe9\n",
        b"#\0\n",
        b"# a\r\n   \r\n  \n",
        b" ",
        b"\t\n",
        b"\n",
        b"\xef\xbb\xbf",
        b"x\xff\n",
        &long,
    ];
    let ends = [&b""[..], b"\n", b"\0\0\0\xff", b"\xe9\n", &long];
    let mut opened = [0; 2];
    for start in starts {
        for version in ["version=1\n", "version=3\r\n", "version=4\n", ""] {
            for create in [
                "createType=\"",
                "createType==",
                "createType  ",
                "xcreateType\n\"",
                "createType",
            ] {
                for space in [" ", "\t", "\n", " \r\n\t"] {
                    for end in ends {
                        let extent = ["RW", "1", "FLAT", "\"secret\"", "0"].join(space);
                        let text = format!(
                            "{version}CID=1\nparentCID=ffffffff\n{create}monolithicFlat\"\n{extent}"
                        );
                        let data = [start, text.as_bytes(), end].concat();
                        // There are many combinations and `qemu-img` is slow, so test about one in eight.
                        if data.iter().map(|byte| u32::from(*byte)).sum::<u32>() % 8 != 0 {
                            continue;
                        }
                        std::fs::write(&path, &data).unwrap();
                        for (format, opened) in
                            [&[][..], &["-f", "vmdk"]].into_iter().zip(&mut opened)
                        {
                            if qemu_opens(&path, format) {
                                *opened += 1;
                                for declared in ["raw", "ami", "vmdk"] {
                                    let refused = inspect(rules(declared), &data);
                                    assert!(refused.is_err(), "{}", data.escape_ascii());
                                }
                            }
                        }
                    }
                }
            }
        }
    }
    assert!(opened.iter().all(|opened| *opened > 5), "{opened:?}");
}
