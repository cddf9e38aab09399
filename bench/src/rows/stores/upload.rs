//! The `up-*` and `thin-rbd` benchmarks: uploads through the API.

use std::{fs::File, os::unix::fs::FileExt, path::Path};

use anyhow::{Result, ensure};

use super::{
    fixture::StoreFixture,
    rounds::{Cost, GIB, GLANCE, GLIMPSE, TransferRounds},
    store::Store,
};
use crate::{
    row::{PassCriterion, Row},
    rows::object_file,
};

/// Ratio of a sparse image's size to the data in it. The data lies in contiguous pieces of [`DATA_RUN_BYTES`] bytes.
const SPARSE_RATIO: usize = 8;
const DATA_RUN_BYTES: usize = 16 << 20;

pub(super) fn measure_full_upload(
    stage: &StoreFixture,
    id: &'static str,
    store: Store,
) -> Result<Vec<Row>> {
    let file = object_file(stage.options)?;
    let mut rounds = TransferRounds::new(id, stage.options.object_bytes());
    for _ in 0..stage.options.rounds {
        measure_both(stage, store, &file, &mut rounds, |_, _| Ok(()))?;
        rounds.add_clients(
            stage
                .containers
                .run_native_client(store, &["upload", &file.to_string_lossy()])?,
        );
    }
    rounds.throughput_rows("upload with MD5 and SHA-512")
}

pub(super) fn measure_thin_upload(
    stage: &StoreFixture,
    id: &'static str,
    store: Store,
) -> Result<Vec<Row>> {
    let data = stage.options.object_bytes();
    let path = stage.options.dir.join("sparse");
    let size = data * SPARSE_RATIO as u64;
    let file = File::create(&path)?;
    file.set_len(size)?;
    for (number, run) in std::fs::read(object_file(stage.options)?)?
        .chunks(DATA_RUN_BYTES)
        .enumerate()
    {
        file.write_all_at(run, (number * DATA_RUN_BYTES * SPARSE_RATIO) as u64)?;
    }
    file.sync_all()?;
    // Read the file into the page cache first, holes included, so that the first measured upload does not pay for that.
    std::io::copy(&mut File::open(&path)?, &mut std::io::sink())?;
    let mut rounds = TransferRounds::new(id, size);
    let mut written = Vec::new();
    for _ in 0..stage.options.rounds {
        measure_both(stage, store, &path, &mut rounds, |side, image| {
            let bytes: u64 = stage
                .containers
                .run_native_client(store, &["written", image])?;
            println!("{id:<16} {side:<16} {:>7} MiB written", bytes >> 20);
            ensure!(bytes >= data, "less was written than there is data");
            written.extend((side == GLIMPSE).then_some(bytes as f64 / GIB));
            Ok(())
        })?;
    }
    std::fs::remove_file(path)?;
    let [we, they] =
        [GLIMPSE, GLANCE].map(|side| rounds.values_per_round(side, |cost| cost.seconds));
    let what = |peer| format!("upload of {} GiB, sparse: {peer}", size >> 30);
    Ok(vec![
        Row::new(
            id,
            what("written, its data"),
            "GiB",
            &written,
            &[data as f64 / GIB],
            PassCriterion::AtMost(1.02),
        ),
        Row::new(
            id,
            what("time, reference"),
            "s",
            &we,
            &they,
            PassCriterion::AtMost(0.5),
        ),
    ])
}

/// Measures one upload to Glimpse and one to Glance. `look` is called with the service's name and the image ID before
/// the image is deleted.
fn measure_both(
    stage: &StoreFixture,
    store: Store,
    file: &Path,
    rounds: &mut TransferRounds,
    mut look: impl FnMut(&str, &str) -> Result<()>,
) -> Result<()> {
    let (node, reference) = (&stage.node, stage.glance()?);
    for (side, process, api) in [
        (GLIMPSE, &node.process, node.api),
        (GLANCE, &reference.process, reference.api),
    ] {
        let image = api.create("upload")?;
        let ((), cost) = Cost::measure(process.pid(), || {
            store.with_store_header(api).upload(&image, file)
        })?;
        rounds.add(side, cost);
        let stored: u64 = stage
            .containers
            .run_native_client(store, &["size", &image])?;
        ensure!(
            stored == file.metadata()?.len(),
            "{side} stored {stored} bytes"
        );
        look(side, &image)?;
        api.delete(&image)?;
        stage
            .containers
            .run_native_client::<()>(store, &["gone", &image])?;
        stage.wait_until_idle()?;
    }
    Ok(())
}
