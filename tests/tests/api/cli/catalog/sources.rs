//! Tests of the ways in which an entry finds its image file and its checksum.

use glimpse_tests::sha256_hex;

use super::fixture::{CatalogFixture, checksums, disk};

#[tokio::test]
async fn checksum_file_of_one_image_needs_no_exact_name() {
    let fixture = CatalogFixture::start("").await;
    fixture.write("catalog.toml", &fixture.catalog("").replace('*', ""));
    for (version, name) in (1..).zip(["", "disk-1.0-Build6.img", "/srv/out/disk.img"]) {
        fixture.release(version);
        fixture.serve("/SUMS", format!("{} {name}", sha256_hex(&disk(version))));
        fixture.sync(&[], 0, "import").await;
        fixture.assert_current(version).await;
    }
}

#[tokio::test]
async fn highest_version_folder_is_followed() {
    let fixture = CatalogFixture::start("").await;
    let catalog = fixture.catalog("").replace("disk*", "os/*/x86_64/disk");
    fixture.write("catalog.toml", &catalog);
    let mut listing = ["../", "/99/", "?C=N", "latest/", "2.0-rc1/"]
        .map(|link| format!("<a href=\"{link}\">"))
        .concat();
    fixture.serve("/os/", listing.clone());
    fixture.sync(&[], 1, "lists no *").await;

    for (version, folder, link) in [
        (1, "1.9", "<a href='./1.9/'>"),
        (2, "1.10", "<A HREF=\"/os/1.10/\">"),
        (3, "1.10.1", "<a href=1.10.1>"),
    ] {
        listing.insert_str(0, link);
        fixture.serve("/os/", listing.clone());
        fixture.serve(&format!("/os/{folder}/x86_64/disk.img"), disk(version));
        fixture.serve(&format!("/os/{folder}/x86_64/SUMS"), checksums(version));
        fixture.sync(&[], 0, "import").await;
        fixture.assert_current(version).await;
    }
}

#[tokio::test]
async fn digest_in_catalog_file_replaces_checksum_file() {
    let fixture = CatalogFixture::start("").await;
    let digest = format!("digest = '{}'", sha256_hex(&disk(1)));
    let with_wildcard = fixture.catalog("").replace("checksums = 'SUMS'", &digest);
    let pinned = with_wildcard.replace('*', "");
    for (catalog, message) in [
        (with_wildcard, "cannot contain *"),
        (fixture.catalog(&digest), "cannot be combined"),
        (fixture.catalog("digest = 'abc'"), "SHA-256 or SHA-512"),
        (format!("{pinned}keyring = 'a'"), "needs image_signature"),
        (format!("{pinned}image_signature = 'a'"), "needs a keyring"),
        (format!("[defaults]\n{digest}\n{pinned}"), "one image"),
    ] {
        fixture.write("catalog.toml", &catalog);
        fixture.sync(&[], 2, message).await;
    }

    fixture.write(
        "catalog.toml",
        &format!("[defaults]\nchecksums = 'SUMS'\n{pinned}"),
    );
    fixture.release(2);
    fixture.sync(&[], 1, "does not match").await;
    fixture.publish(1).await;
}
