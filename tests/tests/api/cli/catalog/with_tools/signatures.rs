//! Tests of files with several signatures, and of signed image files.

use std::fs;

use super::{CatalogFixture, Signer, checksums, disk};

#[tokio::test]
#[ignore = "needs gpg and gpgv"]
async fn one_good_signature_among_several_is_enough() {
    let fixture = CatalogFixture::start("").await;
    let signer = Signer::new(&fixture);
    signer.gpg(
        0,
        &["--quick-generate-key", "expired", "ed25519", "sign", "30d"],
    );
    let keyring = signer.gpg(0, &["--export", "trusted", "expired"]);
    fs::write(fixture.node.folder().join("keyring.gpg"), keyring).unwrap();
    fixture.release(1);

    for (mode, path, setting) in [
        ("--detach-sign", "/SUMS.gpg", "signature = 'SUMS.gpg'"),
        ("--clearsign", "/SUMS", ""),
    ] {
        let catalog = fixture.catalog(&format!("keyring = 'keyring.gpg'\n{setting}"));
        fixture.write("catalog.toml", &catalog);
        for (keys, code, message) in [
            (["trusted", "stranger"], 0, "signature good"),
            (["stranger", "trusted"], 0, "signature good"),
            (["expired", "trusted"], 0, "signature good"),
            (["expired", "stranger"], 1, "which is not in"),
        ] {
            fixture.serve(
                path,
                signer.sign_data(&keys, mode, 1, checksums(1).as_bytes()),
            );
            fixture.sync(&["--dry-run"], code, message).await;
        }
    }
}

#[tokio::test]
#[ignore = "needs gpg and gpgv"]
async fn good_signature_of_other_text_is_not_enough() {
    let fixture = CatalogFixture::start("").await;
    let signer = Signer::new(&fixture);
    fixture.release(2);
    for (mode, path, setting) in [
        ("--detach-sign", "/SUMS.gpg", "signature = 'SUMS.gpg'"),
        ("--sign", "/SUMS.gpg", "signature = 'SUMS.gpg'"),
        ("--clearsign", "/SUMS", ""),
        ("--sign", "/SUMS", ""),
    ] {
        let catalog = fixture.catalog(&format!("keyring = 'keyring.gpg'\n{setting}"));
        fixture.write("catalog.toml", &catalog);
        let mut parts = [
            signer.sign_data(&["trusted"], mode, 1, b"other text\n"),
            signer.sign("stranger", mode, 2),
        ];
        for _ in 0..2 {
            fixture.serve(path, parts.concat());
            fixture.sync(&["--dry-run"], 1, "failed").await;
            parts.reverse();
        }
    }
}

#[tokio::test]
#[ignore = "needs gpg and gpgv"]
async fn image_must_match_its_own_signature() {
    let fixture =
        CatalogFixture::start("keyring = 'keyring.gpg'\nimage_signature = '{file}.asc'").await;
    let signer = Signer::new(&fixture);
    fixture.release(1);
    fixture.sync(&["--dry-run"], 1, "404").await;

    for (key, mode, signed, listed, code, message) in [
        ("stranger", "--detach-sign", 1, 1, 1, "which is not in"),
        ("trusted", "--detach-sign", 2, 1, 1, "bad or missing"),
        ("trusted", "--sign", 2, 1, 1, "bad or missing"),
        ("trusted", "--detach-sign", 1, 2, 1, "signed image does not"),
        ("trusted", "--detach-sign", 1, 1, 0, "image signature"),
    ] {
        assert!(fixture.list("visibility=public").await.is_empty());
        fixture.serve("/SUMS", checksums(listed));
        fixture.serve(
            "/disk.img.asc",
            signer.sign_data(&[key], mode, 1, &disk(signed)),
        );
        fixture.sync(&[], code, message).await;
    }
    fixture.assert_current(1).await;
}

#[tokio::test]
#[ignore = "needs gpg and gpgv"]
async fn signed_checksum_of_another_variant_is_refused() {
    let fixture = CatalogFixture::start("").await;
    let signer = Signer::new(&fixture);
    let catalog = fixture.catalog("keyring = 'keyring.gpg'").replace('*', "");
    fixture.write("catalog.toml", &catalog);
    fixture.release(1);
    for (name, code, message) in [
        ("disk-minimal.img", 1, "does not list exactly"),
        ("arm/disk.img", 1, "does not list exactly"),
        ("", 1, "does not list exactly"),
        ("disk.img", 0, "signature good"),
    ] {
        let text = checksums(1).replace("disk.img", name);
        fixture.serve(
            "/SUMS",
            signer.sign_data(&["trusted"], "--clearsign", 1, text.as_bytes()),
        );
        fixture.sync(&[], code, message).await;
    }
}
