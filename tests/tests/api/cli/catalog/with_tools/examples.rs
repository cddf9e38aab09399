//! Rotates each packaged example against a local mirror that has its publisher's folders, names and file formats.

use std::{fs, process::Command};

use glimpse_tests::{md5_hex, samples, sha256_hex, sha512_hex};

use super::{CatalogFixture, Signer, disk};

const GNU_SHA256: &str = "{sha256}  {file}\n";
const BSD_SHA256: &str = "# {file}: 1 bytes\nSHA256 ({file}) = {sha256}\n";

/// What a publisher signs.
enum Signed {
    Nothing,
    Inline,
    /// The checksum file, in a file with this suffix.
    Detached(&'static str),
    Image,
}

/// A publisher's files. `{n}` stands for the number of a release, and `{file}` for the image's name.
struct Layout {
    example: &'static str,
    folder: &'static str,
    image: &'static str,
    /// The checksum file's name or absolute path, and its lines for one image.
    checksums: Option<(&'static str, &'static str)>,
    signed: Signed,
}

const LAYOUTS: [Layout; 13] = [
    Layout {
        example: "alma-9",
        folder: "/repo.almalinux.org/almalinux/9/cloud/x86_64/images",
        image: "AlmaLinux-9-GenericCloud-latest.x86_64.qcow2",
        checksums: Some(("CHECKSUM", GNU_SHA256)),
        signed: Signed::Detached(".asc"),
    },
    Layout {
        example: "alpine-3.24",
        folder: "/dl-cdn.alpinelinux.org/alpine/v3.24/releases/cloud",
        image: "alpine-3.24.{n}-x86_64-cloudinit-r0.qcow2",
        checksums: Some(("{file}.sha512", "{sha512}\n")),
        signed: Signed::Image,
    },
    Layout {
        example: "centos-stream-9",
        folder: "/cloud.centos.org/centos/9-stream/x86_64/images",
        image: "CentOS-Stream-GenericCloud-9-20260720.{n}.x86_64.qcow2",
        checksums: Some(("CHECKSUM", BSD_SHA256)),
        signed: Signed::Nothing,
    },
    Layout {
        example: "cirros-0.6",
        folder: "/download.cirros-cloud.net/0.6.{n}",
        image: "cirros-0.6.{n}-x86_64-disk.img",
        checksums: Some(("SHA256SUMS", GNU_SHA256)),
        signed: Signed::Nothing,
    },
    Layout {
        example: "debian-13",
        folder: "/cloud.debian.org/images/cloud/trixie/latest",
        image: "debian-13-genericcloud-amd64.qcow2",
        checksums: Some(("SHA512SUMS", "{sha512}  {file}\n")),
        signed: Signed::Nothing,
    },
    Layout {
        example: "fedora-44",
        folder: "/dl.fedoraproject.org/pub/fedora/linux/releases/44/Cloud/x86_64/images",
        image: "Fedora-Cloud-Base-Generic-44-1.{n}.x86_64.qcow2",
        checksums: Some(("Fedora-Cloud-44-1.{n}-x86_64-CHECKSUM", BSD_SHA256)),
        signed: Signed::Inline,
    },
    Layout {
        example: "flatcar-stable",
        folder: "/stable.release.flatcar-linux.net/amd64-usr/current",
        image: "flatcar_production_openstack_image.img",
        checksums: Some((
            "{file}.DIGESTS.asc",
            "# MD5 HASH\n{md5}  {file}\n# SHA512 HASH\n{sha512}  {file}\n",
        )),
        signed: Signed::Inline,
    },
    Layout {
        example: "freebsd-15.1",
        folder: "/download.freebsd.org/releases/VM-IMAGES/15.1-RELEASE/amd64/Latest",
        image: "FreeBSD-15.1-RELEASE-amd64-BASIC-CLOUDINIT-ufs.qcow2.xz",
        checksums: Some((
            "/www.freebsd.org/releases/15.1R/checksums/CHECKSUM.SHA512-FreeBSD-15.1-RELEASE-amd64-vm.asc",
            "SHA512 ({file}) = {sha512}\n",
        )),
        signed: Signed::Inline,
    },
    Layout {
        example: "opensuse-leap-16.0",
        folder: "/download.opensuse.org/distribution/leap/16.0/appliances",
        image: "Leap-16.0-Minimal-VM.x86_64-Cloud-Build18.{n}.qcow2",
        checksums: Some(("{file}.sha256", GNU_SHA256)),
        signed: Signed::Detached(".asc"),
    },
    Layout {
        example: "rocky-9",
        folder: "/download.rockylinux.org/pub/rocky/9/images/x86_64",
        image: "Rocky-9-GenericCloud-Base-9.{n}-20260525.0.x86_64.qcow2",
        checksums: Some(("{file}.CHECKSUM", BSD_SHA256)),
        signed: Signed::Detached(".asc"),
    },
    Layout {
        example: "talos-1.11",
        folder: "/factory.talos.dev/image/376567988ad370138ad8b2698212367b8edcb69b5fd68c80be1f2ec7d603b4ba/v1.11.{n}",
        image: "openstack-amd64.raw.xz",
        checksums: None,
        signed: Signed::Nothing,
    },
    Layout {
        example: "ubuntu-24.04",
        folder: "/cloud-images.ubuntu.com/releases/noble/release",
        image: "ubuntu-24.04-server-cloudimg-amd64.img",
        checksums: Some(("SHA256SUMS", "{sha256} *{file}\n")),
        signed: Signed::Detached(".gpg"),
    },
    Layout {
        example: "ubuntu-26.04",
        folder: "/cloud-images.ubuntu.com/releases/resolute/release",
        image: "ubuntu-26.04-server-cloudimg-amd64.img",
        checksums: Some(("SHA256SUMS", "{sha256} *{file}\n")),
        signed: Signed::Detached(".gpg"),
    },
];

impl Layout {
    /// Returns the disk of a release, and the file in which it is published.
    fn build(&self, fixture: &CatalogFixture, release: u64) -> (Vec<u8>, Vec<u8>) {
        let data = if self.image.contains(".raw") {
            [samples::gpt(0, 1), release.to_le_bytes().repeat(64)].concat()
        } else {
            disk(release)
        };
        if !self.image.ends_with(".xz") {
            return (data.clone(), data);
        }
        let path = fixture.node.folder().join("disk");
        fs::write(&path, &data).unwrap();
        let output = Command::new("xz").arg("-0c").arg(path).output().unwrap();
        (data, output.stdout)
    }

    fn publish(&self, fixture: &CatalogFixture, signer: &Signer, release: u64, file: &[u8]) {
        let fill = |text: &str| {
            text.replace("{file}", self.image)
                .replace("{n}", &release.to_string())
        };
        let put = |name: &str, data: Vec<u8>| {
            let path = std::path::Path::new(self.folder).join(name);
            serve_and_list(fixture, &fill(path.to_str().unwrap()), data);
        };
        let sign = |mode: &str, data: &[u8]| signer.sign_data(&["trusted"], mode, release, data);

        // Each folder also has an image for another architecture, or in another format.
        let other = self.image.replace("x86_64", "aarch64") + ".tar";
        put(&other, Vec::new());
        put(self.image, file.to_vec());
        let Some((name, lines)) = self.checksums else {
            return;
        };
        let mut text = fill(&with_digests(lines, file)).into_bytes();
        if !name.contains("{file}") {
            text.extend(fill(&with_digests(&lines.replace("{file}", &other), b"")).into_bytes());
        }

        match self.signed {
            Signed::Nothing => {}
            Signed::Inline => text = sign("--clearsign", &text),
            Signed::Detached(suffix) => put(&format!("{name}{suffix}"), sign("-ab", &text)),
            Signed::Image => put("{file}.asc", sign("-ab", file)),
        }
        put(name, text);
    }
}

fn with_digests(lines: &str, file: &[u8]) -> String {
    lines
        .replace("{md5}", &md5_hex(file))
        .replace("{sha256}", &sha256_hex(file))
        .replace("{sha512}", &sha512_hex(file))
}

/// Serves a file, and adds it and its folders to the directory listings.
fn serve_and_list(fixture: &CatalogFixture, path: &str, data: Vec<u8>) {
    fixture.serve(path, data);
    let mut state = fixture.mock.state.lock();
    let mut folder = "/".to_owned();
    for name in path.split_inclusive('/').skip(1) {
        let link = format!("<a href=\"{name}\">{name}</a>\n");
        state
            .files
            .entry(folder.clone())
            .or_default()
            .extend(link.into_bytes());
        folder.push_str(name);
    }
}

/// Points an example at the local mirror and keyring. If it has a digest, edits it for the release as an operator does.
fn localize(example: &str, mirror: &str, release: u64, file: &[u8]) -> String {
    let lines = example.lines().map(|line| match line.split(' ').next() {
        Some("keyring") => "keyring = 'keyring.gpg'".to_owned(),
        Some("digest") => format!("digest = '{}'", sha256_hex(file)),
        _ => line.replace("/v1.11.3/", &format!("/v1.11.{release}/")),
    });
    let catalog = Vec::from_iter(lines).join("\n");
    assert!(!catalog.contains("http://"), "{catalog}");
    catalog.replace("https://", &format!("{mirror}/"))
}

#[tokio::test]
#[ignore = "needs gpg, gpgv and xz"]
async fn every_example_rotates_over_three_versions() {
    let fixture = CatalogFixture::start("").await;
    let signer = Signer::new(&fixture);
    let catalog = fixture.catalog("");
    let mirror = catalog
        .split('\'')
        .find_map(|text| text.strip_suffix("/disk*.img"))
        .unwrap();
    let all = fixture.run(&["init"], 0, "").await.stdout;
    assert_eq!(all.matches("[images.").count(), LAYOUTS.len());

    for layout in LAYOUTS {
        let example = fixture.run(&["init", layout.example], 0, "").await.stdout;
        let name = example.split('"').nth(1).unwrap().replace(' ', "+");
        let query = format!("visibility=public&glimpse_catalog={name}");
        let proof = match layout.signed {
            Signed::Nothing => "no signature",
            Signed::Inline | Signed::Detached(_) => "signature good",
            Signed::Image => "image signature",
        };

        for release in 9..=11 {
            let (data, file) = layout.build(&fixture, release);
            layout.publish(&fixture, &signer, release, &file);
            fixture.write("catalog.toml", &localize(&example, mirror, release, &file));
            fixture.sync(&[], 0, proof).await;

            let visible = fixture.list(&query).await;
            assert_eq!(visible.len(), 1, "{name}");
            assert_eq!(visible[0]["os_hash_value"], sha512_hex(&data), "{name}");
        }

        fixture.sync(&[], 0, "  current  ").await;
        let hidden = fixture.list(&format!("{query}&os_hidden=true")).await;
        assert_eq!(hidden.len(), 2, "{name}");
    }
}
