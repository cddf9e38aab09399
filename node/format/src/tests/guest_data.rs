//! Tests of raw disks at the size of a real volume. The API tests cover smaller disks.

use super::*;

const MIB: usize = 1 << 20;
const GIB: usize = 1 << 30;

/// Inspects `start` followed by zeros, for an image whose record does not show a snapshot or a volume.
fn inspect_disk(declared: &str, start: &[u8], length: usize) -> Result<Inspection, FormatError> {
    let mut inspector = Inspector::for_new_data(rules(declared)).allow_guest_data(false);
    inspector.update(start)?;

    let zeros = vec![0; MIB];
    for at in (start.len()..length).step_by(MIB) {
        inspector.update(&zeros[..MIB.min(length - at)])?;
    }
    inspector.finish()
}

fn with(mut data: Vec<u8>, offset: usize, bytes: &[u8]) -> Vec<u8> {
    put(&mut data, offset, bytes);
    data
}

#[test]
fn whole_gib_tells_a_volume_from_a_damaged_file() {
    for (what, start) in [
        (
            "large partition",
            with(mbr(), 454, &[1, 0, 0, 0, 0, 0, 0, 1]),
        ),
        ("large ISO", with(iso(), 32768 + 80, &[0xff; 4])),
        ("damaged LUKS", with(luks(), 104, &[0xff; 4])),
        ("qcow2 and ISO", with(qcow2(3), 32768, &iso()[32768..])),
        ("QED", qed()),
        ("VMDK with a footer", stream_optimized()),
    ] {
        let volume = inspect_disk("raw", &start, GIB).expect(what);
        assert_eq!(volume.virtual_size, Some(GIB as u64), "{what}");
        assert!(inspect_disk("raw", &start, GIB - MIB).is_err(), "{what}");
    }
}

#[test]
fn volume_that_could_refer_to_another_file_is_rejected() {
    let parent = format!("{DESCRIPTOR}parentFileNameHint=\"other\"\n");
    for (what, start) in [
        ("qcow2 backing file", with(qcow2(3), 15, &[1])),
        ("qcow2 data file", with(qcow2(3), 79, &[0b100])),
        ("qcow2 of an unknown version", qcow2(4)),
        ("QED backing file", with(qed(), 16, &[1])),
        ("VHD parent", with(vhd(), 63, &[4])),
        ("VHDX parent", with(vhdx(), VHDX_METADATA + 0x1_0004, &[2])),
        ("VHDX without tables", b"vhdxfile".to_vec()),
        ("VMDK parent", vmdk(parent.as_bytes())),
        ("VMDK descriptor", DESCRIPTOR.as_bytes().to_vec()),
    ] {
        let refused = inspect_disk("raw", &start, GIB).expect_err(what);
        assert!(refused.0.contains("safety checks"), "{what}: {refused}");
    }
}

#[test]
fn only_raw_data_may_come_from_a_guest() {
    for (declared, start) in [
        ("gpt", with(mbr(), 450, &[0])),
        ("luks", with(luks(), 7, &[2])),
        ("qed", qed()),
    ] {
        assert!(inspect_disk("raw", &start, GIB).is_ok(), "{declared}");
        assert!(inspect_disk(declared, &start, GIB).is_err(), "{declared}");
    }
}
