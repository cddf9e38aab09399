//! Small disk images in each format, both valid and deliberately unsafe, built byte by byte from the format
//! specifications.

/// A qcow2 version 3 image (QEMU, `interop/qcow2`) with 64 KiB clusters and the given virtual size in bytes.
pub fn qcow2(virtual_size: u64) -> Vec<u8> {
    let mut image = vec![0; 4 * 65_536];
    image[0..4].copy_from_slice(b"QFI\xfb");
    image[4..8].copy_from_slice(&3_u32.to_be_bytes());
    image[20..24].copy_from_slice(&16_u32.to_be_bytes()); // cluster_bits
    image[24..32].copy_from_slice(&virtual_size.to_be_bytes());
    image[36..40].copy_from_slice(&1_u32.to_be_bytes()); // l1_size
    image[40..48].copy_from_slice(&196_608_u64.to_be_bytes()); // l1_table_offset
    image[48..56].copy_from_slice(&65_536_u64.to_be_bytes()); // refcount_table_offset
    image[56..60].copy_from_slice(&1_u32.to_be_bytes()); // refcount_table_clusters
    image[96..100].copy_from_slice(&4_u32.to_be_bytes()); // refcount_order
    image[100..104].copy_from_slice(&104_u32.to_be_bytes()); // header_length
    image[65_536..65_544].copy_from_slice(&131_072_u64.to_be_bytes());
    for cluster in 0..4 {
        let at = 131_072 + cluster * 2;
        image[at..at + 2].copy_from_slice(&1_u16.to_be_bytes());
    }
    image
}

/// Where [`qcow2_of_disk`] puts its L2 table.
const QCOW2_L2_TABLE: usize = 4 * 65_536;

/// A qcow2 whose virtual disk is `disk`, of at most 512 MiB. Clusters of zeros are not allocated.
pub fn qcow2_of_disk(disk: &[u8]) -> Vec<u8> {
    let mut image = qcow2(disk.len() as u64);
    image[196_608..196_616].copy_from_slice(&(QCOW2_L2_TABLE as u64).to_be_bytes());
    image.resize(QCOW2_L2_TABLE + 65_536, 0);

    let zeros = vec![0; 65_536];
    for (number, cluster) in disk.chunks(65_536).enumerate() {
        if !zeros.starts_with(cluster) {
            let (entry, offset) = (QCOW2_L2_TABLE + number * 8, image.len());
            image[entry..entry + 8].copy_from_slice(&(offset as u64).to_be_bytes());
            image.extend_from_slice(cluster);
            image.resize(offset + 65_536, 0);
        }
    }
    image
}

/// Works like [`qcow2_of_disk`], but marks the allocated cluster at byte `offset` of the disk as compressed, which it is
/// not.
pub fn qcow2_with_damaged_cluster(disk: &[u8], offset: usize) -> Vec<u8> {
    let mut image = qcow2_of_disk(disk);
    image[QCOW2_L2_TABLE + offset / 65_536 * 8] |= 0x40;
    image
}

/// A qcow2 with a disk of up to 4 TiB, whose first `uses` L1 entries all name one L2 table. Each stands for 512 MiB of
/// the disk, which begin with 64 KiB of the byte `0xa5`. The table and that data are the file's last two clusters.
pub fn qcow2_with_one_table(virtual_size: usize, uses: usize) -> Vec<u8> {
    let mut image = qcow2(virtual_size as u64);
    let l1_size = virtual_size.div_ceil(512 << 20) as u32;
    image[36..40].copy_from_slice(&l1_size.to_be_bytes());
    let entries = (QCOW2_L2_TABLE as u64).to_be_bytes().repeat(uses);
    image[196_608..][..entries.len()].copy_from_slice(&entries);

    let data = QCOW2_L2_TABLE + 65_536;
    image.extend_from_slice(&(data as u64).to_be_bytes());
    image.resize(data, 0);
    image.resize(data + 65_536, 0xa5);
    image
}

/// A qcow2 that names `/etc/passwd` as its backing file.
pub fn qcow2_with_backing_file() -> Vec<u8> {
    let mut image = qcow2(1 << 20);
    let name = b"/etc/passwd";
    image[8..16].copy_from_slice(&1024_u64.to_be_bytes());
    image[16..20].copy_from_slice(&11_u32.to_be_bytes());
    image[1024..1024 + name.len()].copy_from_slice(name);
    image
}

/// A qcow2 with the incompatible feature "external data file". `named` adds the header extension that names the file,
/// which an attacker could omit.
pub fn qcow2_with_data_file(named: bool) -> Vec<u8> {
    let mut image = qcow2(1 << 20);
    image[72..80].copy_from_slice(&4_u64.to_be_bytes());
    if named {
        image[104..108].copy_from_slice(&0x4441_5441_u32.to_be_bytes());
        image[108..112].copy_from_slice(&11_u32.to_be_bytes());
        image[112..123].copy_from_slice(b"/etc/passwd");
    }
    image
}

/// A qcow2 with an incompatible feature bit.
pub fn qcow2_with_feature(bit: u32) -> Vec<u8> {
    let mut image = qcow2(1 << 20);
    image[72..80].copy_from_slice(&(1_u64 << bit).to_be_bytes());
    image
}

/// A qcow2 with the given version number, for testing unknown versions.
pub fn qcow2_of_version(version: u32) -> Vec<u8> {
    let mut image = qcow2(1 << 20);
    image[4..8].copy_from_slice(&version.to_be_bytes());
    image
}

/// A QED header.
pub fn qed() -> Vec<u8> {
    let mut image = vec![0; 65_536];
    image[0..4].copy_from_slice(b"QED\0");
    image[4..8].copy_from_slice(&65_536_u32.to_le_bytes());
    image
}

/// A sparse VMDK whose descriptor is `descriptor`.
pub fn vmdk(descriptor: &str) -> Vec<u8> {
    let mut image = vec![0; 128 * 512];
    image[0..4].copy_from_slice(b"KDMV");
    image[4..8].copy_from_slice(&1_u32.to_le_bytes()); // version
    image[8..12].copy_from_slice(&3_u32.to_le_bytes()); // flags
    image[12..20].copy_from_slice(&2048_u64.to_le_bytes()); // capacity in sectors: 1 MiB
    image[20..28].copy_from_slice(&128_u64.to_le_bytes()); // grain size
    image[28..36].copy_from_slice(&1_u64.to_le_bytes()); // descriptor offset
    image[36..44].copy_from_slice(&20_u64.to_le_bytes()); // descriptor size
    image[44..48].copy_from_slice(&512_u32.to_le_bytes()); // entries per grain table
    image[48..56].copy_from_slice(&21_u64.to_le_bytes()); // redundant directory
    image[56..64].copy_from_slice(&26_u64.to_le_bytes()); // directory
    image[64..72].copy_from_slice(&128_u64.to_le_bytes()); // overhead
    image[73..77].copy_from_slice(b"\n \r\n");
    image[512..512 + descriptor.len()].copy_from_slice(descriptor.as_bytes());
    image
}

/// A VMDK descriptor with the given `createType` and extent line.
pub fn vmdk_descriptor(create_type: &str, extent: &str) -> String {
    format!(
        "# Disk DescriptorFile\nversion=1\nCID=12345678\nparentCID=ffffffff\n\
         createType=\"{create_type}\"\n\n# Extent description\n{extent}\n\n\
         # The Disk Data Base\n#DDB\n\nddb.virtualHWVersion = \"4\"\n\
         ddb.geometry.cylinders = \"2\"\nddb.geometry.heads = \"16\"\n\
         ddb.geometry.sectors = \"63\"\nddb.adapterType = \"ide\"\n"
    )
}

/// A VMDK that passes the safety checks.
pub fn good_vmdk() -> Vec<u8> {
    vmdk(&vmdk_descriptor(
        "monolithicSparse",
        "RW 2048 SPARSE \"disk.vmdk\"",
    ))
}

/// A dynamic VHD, which starts with a copy of its footer. Its original size is 512 KiB and its current size is 1 MiB.
pub fn vhd() -> Vec<u8> {
    let mut image = vec![0; 4096];
    image[0..8].copy_from_slice(b"conectix");
    image[40..48].copy_from_slice(&524_288_u64.to_be_bytes());
    image[48..56].copy_from_slice(&1_048_576_u64.to_be_bytes());
    // Disk type 3 is "dynamic".
    image[60..64].copy_from_slice(&3_u32.to_be_bytes());
    image
}

/// A VDI header with a virtual size of 1 MiB.
pub fn vdi() -> Vec<u8> {
    let mut image = vec![0; 4096];
    image[0..40].copy_from_slice(b"<<< Oracle VM VirtualBox Disk Image >>>\n");
    image[64..68].copy_from_slice(&0xbeda_107f_u32.to_le_bytes());
    image[368..376].copy_from_slice(&1_048_576_u64.to_le_bytes());
    image
}

/// An ISO 9660 primary volume descriptor: 32 blocks of 2 KiB.
pub fn iso() -> Vec<u8> {
    let mut image = vec![0; 65_536];
    image[32_768] = 1;
    image[32_769..32_774].copy_from_slice(b"CD001");
    image[32_774] = 1;
    image[32_848..32_852].copy_from_slice(&32_u32.to_le_bytes());
    image[32_852..32_856].copy_from_slice(&32_u32.to_be_bytes());
    image[32_896..32_898].copy_from_slice(&2048_u16.to_le_bytes());
    image[32_898..32_900].copy_from_slice(&2048_u16.to_be_bytes());
    image
}

/// A LUKS header with the given version.
pub fn luks(version: u16) -> Vec<u8> {
    let mut image = vec![0; 8192];
    image[0..6].copy_from_slice(b"LUKS\xba\xbe");
    image[6..8].copy_from_slice(&version.to_be_bytes());
    image[104..108].copy_from_slice(&8_u32.to_be_bytes());
    image
}

/// A protective MBR with one 0xEE partition. It passes the safety checks if `boot_flag` is 0 and `start_lba` is 1.
pub fn gpt(boot_flag: u8, start_lba: u32) -> Vec<u8> {
    let mut image = vec![0; 65_536];
    image[446] = boot_flag;
    image[447..450].copy_from_slice(&[0, 2, 0]);
    image[450] = 0xee;
    image[451..454].copy_from_slice(&[0xff, 0xff, 0xff]);
    image[454..458].copy_from_slice(&start_lba.to_le_bytes());
    image[458..462].copy_from_slice(&127_u32.to_le_bytes());
    image[510..512].copy_from_slice(&[0x55, 0xaa]);
    image[512..520].copy_from_slice(b"EFI PART");
    image
}
