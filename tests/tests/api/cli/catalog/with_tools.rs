//! Tests of catalogs that need `gpg`, `gpgv` or `qemu-img`.

mod examples;
mod signatures;

use std::{fs, process::Command};

use glimpse_tests::{Random, Setup, samples, sha512_hex};
use tempfile::TempDir;

use super::{
    assert_scs_0102,
    fixture::{CatalogFixture, checksums, disk, id},
};

/// A GnuPG directory with the keys `trusted` and `stranger`. Its agent exits when the directory is removed.
struct Signer(TempDir);

impl Signer {
    /// Creates the keys, and writes the trusted one to the fixture's `keyring.gpg`.
    fn new(fixture: &CatalogFixture) -> Self {
        let signer = Self(tempfile::tempdir().unwrap());
        for key in ["trusted", "stranger"] {
            signer.gpg(
                0,
                &["--quick-generate-key", key, "ed25519", "sign", "never"],
            );
        }
        let keyring = signer.gpg(0, &["--export", "trusted"]);
        fs::write(fixture.node.folder().join("keyring.gpg"), keyring).unwrap();
        signer
    }

    fn gpg(&self, day: u64, args: &[&str]) -> Vec<u8> {
        let time = format!("{}!", 1_700_000_000 + day * 86_400);
        let output = Command::new("gpg")
            .env("GNUPGHOME", self.0.path())
            .current_dir(self.0.path())
            .args(["--batch", "--passphrase", "", "--faked-system-time", &time])
            .args(args)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        output.stdout
    }

    /// Signs `data` with each of the keys.
    fn sign_data(&self, keys: &[&str], mode: &str, day: u64, data: &[u8]) -> Vec<u8> {
        fs::write(self.0.path().join("data"), data).unwrap();
        let mut args = Vec::from_iter(keys.iter().flat_map(|key| ["--local-user", *key]));
        args.extend(["--output", "-", mode, "data"]);
        self.gpg(day, &args)
    }

    /// Signs the checksum file of a version. Later versions have later signatures.
    fn sign(&self, key: &str, mode: &str, version: u64) -> Vec<u8> {
        self.sign_data(&[key], mode, version, checksums(version).as_bytes())
    }
}

#[tokio::test]
#[ignore = "needs gpg and gpgv"]
async fn catalog_sync_survives_kills_and_bad_releases() {
    const WRONG_CHECKSUM: [u64; 2] = [4, 9];
    const BAD_SIGNATURE: u64 = 7;
    const IN_USE: u64 = 2;
    let mut random = Random::from_env("GLIMPSE_CATALOG_SEED");
    let fixture = CatalogFixture::start("signature = 'SUMS.gpg'\nkeyring = 'keyring.gpg'").await;
    let signer = Signer::new(&fixture);
    let mut verified = Vec::new();
    let mut current = 0;
    for version in 1..=12_u64 {
        fixture.release(version);
        fixture.serve(
            "/SUMS.gpg",
            signer.sign("trusted", "--detach-sign", version),
        );
        fixture.mock.state.lock().ignores_checksum = version % 2 == 1;
        let (code, message) = if WRONG_CHECKSUM.contains(&version) {
            fixture.serve("/disk.img", disk(99));
            (1, "does not match")
        } else if version == BAD_SIGNATURE {
            fixture.release(99);
            (1, "bad or missing")
        } else {
            verified.push(sha512_hex(&disk(version)));
            current = version;
            (0, "signature good")
        };
        for _ in 0..3 {
            fixture
                .run_and_kill(&["sync", "catalog.toml", "--prune"], random.below(16))
                .await;
            for image in fixture.all_images().await {
                let is_verified = verified.iter().any(|hash| image["os_hash_value"] == *hash);
                assert!(is_verified || image["visibility"] == "private", "{image}");
            }
            assert!(fixture.list("visibility=public").await.len() <= 1);
            match fixture.find_by_name().await.as_slice() {
                [] => assert_eq!(version, 1),
                [_] => {}
                more => panic!("{more:?}"),
            }
        }
        fixture.sync(&["--prune"], code, message).await;
        let image = fixture.assert_current(current).await;
        if version == IN_USE {
            fixture.mock.state.lock().used_image = id(&image).to_owned();
        }
        fixture.age_hidden_versions().await;
    }
    let images = fixture.all_images().await;
    assert_scs_0102(&images);
    assert_eq!(images.len(), 4, "{images:?}");
    for version in [IN_USE, 10, 11, 12] {
        let hash = sha512_hex(&disk(version));
        assert!(
            images.iter().any(|image| image["os_hash_value"] == hash),
            "{version}"
        );
    }
}

#[tokio::test]
#[ignore = "needs gpg and gpgv"]
async fn catalog_rejects_unsigned_untrusted_or_outdated_checksums() {
    let fixture = CatalogFixture::start("keyring = 'keyring.gpg'").await;
    let signer = Signer::new(&fixture);
    let signed = |key: &str, version: u64| {
        String::from_utf8(signer.sign(key, "--clearsign", version)).unwrap()
    };
    fixture.release(2);
    fixture.serve(
        "/SUMS",
        format!("\u{feff}{}", signed("trusted", 2).replace('\n', "\r\n")),
    );
    fixture.sync(&[], 0, "signature good").await;
    for (version, file, code, message) in [
        (3, checksums(3), 1, "bad or missing"),
        (3, signed("stranger", 3), 1, "which is not in"),
        (
            3,
            [checksums(3), signed("trusted", 2)].concat(),
            0,
            "current",
        ),
        (1, signed("trusted", 1), 1, "is older than"),
    ] {
        fixture.release(version);
        fixture.serve("/SUMS", file);
        fixture.sync(&[], code, message).await;
        fixture.assert_current(2).await;
    }
    let armored = signer.gpg(0, &["--armor", "--export", "trusted"]);
    fixture.write("keyring.gpg", &String::from_utf8(armored).unwrap());
    fixture.sync(&[], 1, "gpg --dearmor").await;
}

#[tokio::test]
#[ignore = "needs qemu-img"]
async fn catalog_converts_qcow2_for_a_raw_entry() {
    let setup = Setup::new()
        .set("import.plugins", vec!["image_conversion"])
        .set("import.conversion.output_format", "raw");
    let fixture = CatalogFixture::start_with(setup, "").await;
    for (format, size) in [("raw", 1 << 20), ("qcow2", 2 << 20)] {
        fixture.edit(&format!("disk_format = '{format}'"));
        fixture.offer("disk.img", &samples::qcow2(size), 0);
        fixture.sync(&[], 0, "import").await;
        let image = fixture.find_by_name().await.remove(0);
        assert_eq!(image["disk_format"], "raw");
        assert_eq!(image["size"], size);
        fixture.sync(&[], 0, "current").await;
    }
}

#[tokio::test]
#[ignore = "needs qemu-img"]
async fn catalog_accepts_a_raw_file_that_the_server_converts() {
    let setup = Setup::new()
        .set("import.plugins", vec!["image_conversion"])
        .set("import.conversion.output_format", "qcow2");
    let fixture = CatalogFixture::start_with(setup, "disk_format = 'raw'").await;
    fixture.offer("disk.img", &[7; 4096], 0);
    fixture.sync(&[], 0, "import").await;
    let images = fixture.all_images().await;
    assert_eq!(images[0]["disk_format"], "qcow2");
    fixture.sync(&[], 0, "current").await;
    assert_eq!(fixture.all_images().await, images);
}
