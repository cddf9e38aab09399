//! Tests of the length that new data must have. The API tests cover the output of real tools.

use proptest::prelude::*;

use super::*;

fn inspect_new(
    rules: InspectionRules,
    data: &[u8],
    piece: usize,
) -> Result<Inspection, FormatError> {
    let mut inspector = Inspector::for_new_data(rules);
    for piece in data.chunks(piece) {
        inspector.update(piece)?;
    }
    inspector.finish()
}

/// Builds a qcow2 of four clusters of 512 bytes: the header, the L1 table, an L2 table and data.
fn qcow2_with_data() -> Vec<u8> {
    let mut data = qcow2(3)[..2048].to_vec();
    put(&mut data, 20, &9u32.to_be_bytes());
    put(&mut data, 36, &1u32.to_be_bytes());
    put(&mut data, 40, &512u64.to_be_bytes());
    put(&mut data, 512, &1024u64.to_be_bytes());
    put(&mut data, 1024, &1536u64.to_be_bytes());
    data
}

fn partitioned() -> Vec<u8> {
    let mut data = mbr();
    put(&mut data, 454, &[2, 0, 0, 0, 6, 0, 0, 0]);
    data
}

/// Returns files that need their last byte.
fn exact_files() -> Vec<(&'static str, Vec<u8>)> {
    let mut vhd = vhd();
    vhd.resize(2048 + 512 + 4096 + 512, 0);
    put(&mut vhd, 16, &512u64.to_be_bytes());
    put(&mut vhd, 512, b"cxsparse");
    put(&mut vhd, 528, &1536u64.to_be_bytes());
    put(&mut vhd, 540, &1u32.to_be_bytes());
    put(&mut vhd, 544, &4096u32.to_be_bytes());
    put(&mut vhd, 1536, &4u32.to_be_bytes());
    let mut vdi = vdi();
    for (at, value) in [
        (0x44, 0x1_0001u32),
        (0x154, 512),
        (0x158, 2048),
        (0x178, 2048),
        (0x180, 1),
    ] {
        put(&mut vdi, at, &value.to_le_bytes());
    }
    let mut vmdk = vmdk(DESCRIPTOR.as_bytes());
    vmdk.resize((32 + 128) * 512, 0);
    put(&mut vmdk, 26 * 512, &[27]);
    put(&mut vmdk, 27 * 512, &[32]);
    vec![
        ("qcow2", qcow2_with_data()),
        ("vhd", vhd),
        ("vdi", vdi),
        ("vmdk", vmdk),
        ("iso", iso()[..=19 * 2048].to_vec()),
        ("gpt", partitioned()),
        ("luks", luks()[..4096].to_vec()),
    ]
}

#[test]
fn truncation_is_rejected_only_in_new_data() {
    for (format, data) in exact_files() {
        let cut = &data[..data.len() - 7];
        for declared in [format, "raw"] {
            for piece in [1, 13, usize::MAX] {
                inspect_new(rules(declared), &data, piece).unwrap();
                let refused = inspect_new(rules(declared), cut, piece).unwrap_err();
                assert!(
                    refused.0.contains("at least 7 bytes are missing"),
                    "{refused}"
                );
            }
            assert_eq!(accepted(declared, cut).0, format);
        }
    }
}

#[test]
fn qcow2_with_partial_last_cluster_is_accepted() {
    let mut data = qcow2_with_data();
    put(&mut data, 24, &100u64.to_be_bytes());
    assert!(inspect_new(rules("qcow2"), &data[..1636], 512).is_ok());
    assert!(inspect_new(rules("qcow2"), &data[..1635], 512).is_err());
}

#[test]
fn iso_with_partial_last_block_is_accepted() {
    let data = iso();
    let last_block = data.len() - 2048;
    for declared in ["iso", "raw"] {
        inspect_new(rules(declared), &data[..last_block + 10], 512).unwrap();
        inspect_new(rules(declared), &data[..last_block], 512).unwrap_err();
    }
}

#[test]
fn oversized_partitions_can_be_allowed() {
    let cut = &partitioned()[..2000];
    let refused = inspect_new(rules("raw"), cut, 512).unwrap_err();
    assert!(refused.0.contains("gpt_safety_checks_nonfatal"));
    let waived = InspectionRules {
        gpt_nonfatal: vec!["mbr".into()],
        ..rules("raw")
    };
    assert!(inspect_new(waived, cut, 512).is_ok());
    assert!(inspect_new(rules("aki"), cut, 512).is_ok());
}

proptest! {
    #[test]
    fn length_check_ignores_stream_splitting(
        (format, mut data) in prop::sample::select(exact_files()),
        damage in prop::collection::vec(
            (prop_oneof![4..104usize, 4..1600usize], prop_oneof![Just([0u8; 4]), Just([0xffu8; 4]), any::<[u8; 4]>()]),
            1..6,
        ),
        piece in 1..700usize,
    ) {
        for (at, bytes) in damage {
            put(&mut data, at, &bytes);
        }
        let whole = inspect_new(rules(format), &data, usize::MAX);
        prop_assert_eq!(whole.ok(), inspect_new(rules(format), &data, piece).ok());
    }
}

#[test]
fn only_a_partitioned_disk_may_be_padded() {
    for (format, data) in exact_files() {
        let refused = inspect_new(rules("raw"), &data[..data.len() - 7], 512).unwrap_err();
        let advice = format!("truncate -s {} FILE", data.len());
        assert_eq!(refused.0.contains(&advice), format == "gpt", "{refused}");
    }
}

#[test]
fn new_disk_has_its_virtual_size_in_any_container() {
    let size = |format: &str, container: &str, data: &[u8]| {
        let rules = InspectionRules {
            container_format: container.into(),
            ..rules(format)
        };
        inspect_new(rules, data, 5).unwrap().virtual_size
    };
    for container in ["ovf", "ami", "ova", "docker", "compressed"] {
        for (format, data) in exact_files() {
            for declared in [format, "raw"] {
                assert_eq!(
                    size(declared, container, &data),
                    size(declared, "bare", &data),
                    "{format} in {container}"
                );
            }
        }
        assert_eq!(size("raw", container, b"\xfd7zXZ\0data"), None);
        assert_eq!(size("vmdk", container, &qcow2_with_data()), None);
    }
    assert_eq!(size("raw", "ovf", &[0; 1024]), Some(1024));
    assert_eq!(size("raw", "compressed", &[0; 1024]), None);
}
