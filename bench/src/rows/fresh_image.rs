//! The `upload-openssl` and `first-download` benchmarks: the upload of data that the node has never seen, compared with
//! computing its hashes, and the download that follows, compared with nginx reading the data from disk. No process is
//! pinned. Each round has new random data, because the cache would recognize the chunks of an earlier round.

use std::{path::Path, process::Command, time::Instant};

use anyhow::Result;

use super::curl;
use crate::{
    Options,
    glimpse::{Glimpse, NO_ACCESS_LOG},
    process,
    row::{PassCriterion, Row},
    web::HttpServer,
};

pub(super) const UPLOAD: &str = "upload-openssl";
pub(super) const FIRST_DOWNLOAD: &str = "first-download";

pub(super) fn run(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    let (wants_upload, wants_download) = (
        options.is_row_selected(UPLOAD),
        options.is_row_selected(FIRST_DOWNLOAD),
    );
    if !wants_upload && !wants_download {
        return Ok(());
    }
    curl::install()?;
    let root = super::fresh_data_dir(options, "www-fresh")?;
    std::fs::create_dir_all(&root)?;
    let file = root.join("object");
    let bytes = options.object_bytes();
    let runs_openssl = wants_upload && options.has_peers();
    if runs_openssl {
        process::install("openssl", &["openssl"])?;
    }
    let nginx = if wants_download {
        options.start_peer("nginx", || HttpServer::nginx(&options.dir, &root))
    } else {
        None
    };
    let data = super::fresh_data_dir(options, "glimpse-fresh")?;
    let node = Glimpse::start_with(options, &data, NO_ACCESS_LOG)?;

    let rate = |seconds: f64| bytes as f64 / 1e6 / seconds;
    let [mut uploads, mut hashes, mut downloads, mut from_disk] = [const { Vec::new() }; 4];
    for _ in options.each_round() {
        // The peers go first, so that the node's background work after its transfers overlaps with writing the next
        // round's file and not with a measurement.
        super::write_random(&file, bytes)?;
        if runs_openssl {
            hashes.push(rate(hash_seconds(&file)?));
        }
        if let Some(nginx) = &nginx {
            super::drop_pages(std::slice::from_ref(&file))?;
            let url = format!("http://{}/object", nginx.api.address());
            from_disk.push(rate(curl::download(&url, bytes)?));
        }
        let id = node.api.create("object")?;
        let url = format!("http://{}/v2/images/{id}/file", node.api.address());
        uploads.push(rate(curl::upload(&url, &file)?));
        if wants_download {
            downloads.push(rate(curl::download(&url, bytes)?));
        }
        node.api.delete(&id)?;
    }
    drop((node, nginx));
    for dir in [root, data] {
        std::fs::remove_dir_all(dir)?;
    }

    if wants_upload {
        let what = "large upload by curl; OpenSSL's MD5 and SHA-512 in parallel";
        rows.push(Row::new(
            UPLOAD,
            what,
            "MB/s",
            &uploads,
            &hashes,
            PassCriterion::AtLeast(0.85),
        ));
    }
    if wants_download {
        let what = "first download after an upload; nginx reading from disk";
        rows.push(Row::new(
            FIRST_DOWNLOAD,
            what,
            "MB/s",
            &downloads,
            &from_disk,
            PassCriterion::AtLeast(1.0),
        ));
    }
    Ok(())
}

/// Runs `openssl md5` and `openssl sha512` on `file` in parallel, and returns the seconds until both have ended.
pub(super) fn hash_seconds(file: &Path) -> Result<f64> {
    let hash = |name: &str| process::run(Command::new("openssl").arg(name).arg(file));
    let begun = Instant::now();
    std::thread::scope(|threads| {
        let md5 = threads.spawn(|| hash("md5"));
        hash("sha512")?;
        super::edge::join_thread(md5)
    })?;
    Ok(begun.elapsed().as_secs_f64())
}
