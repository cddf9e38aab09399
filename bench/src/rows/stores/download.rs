//! The `down-*` and `cpu-*` benchmarks, in which one client downloads a whole image. Glance runs without a cache, so it
//! reads from its store every time.

use anyhow::{Result, ensure};

use super::{
    fixture::StoreFixture,
    rounds::{Cost, GLANCE, GLIMPSE, TransferRounds},
    store::Store,
};
use crate::{
    load::cold_reads,
    row::{PassCriterion, Row},
    rows::side::Side,
};

pub(super) fn measure_throughput(
    stage: &StoreFixture,
    id: &'static str,
    store: Store,
) -> Result<Vec<Row>> {
    let size = stage.options.object_bytes();
    let image = stage.image(stage.node.api, store)?;
    let words = ["download", &image.object, &size.to_string()];
    let mut rounds = TransferRounds::new(id, size);
    for _ in 0..stage.options.rounds {
        measure_both(stage, store, &mut rounds)?;
        rounds.add_clients(stage.containers.run_native_client(store, &words)?);
    }
    rounds.throughput_rows("cold download")
}

pub(super) fn measure_cpu(
    stage: &StoreFixture,
    id: &'static str,
    store: Store,
) -> Result<Vec<Row>> {
    let StoreFixture { options, node, .. } = stage;
    let ours = Side::from_process(
        "glimpse, warm",
        &node.process,
        node.api,
        &stage.image(node.api, store)?.path,
    );
    let mut rounds = TransferRounds::new(id, options.object_bytes());
    let mut warm = Vec::new();
    for _ in 0..options.rounds {
        measure_both(stage, store, &mut rounds)?;
        let before = stage.filled_bytes()?;
        // Download repeatedly, because a single download takes only a few ticks of the CPU clock.
        let got = ours.download_whole(1, options.seconds())?;
        ensure!(
            stage.filled_bytes()? == before,
            "not warm: the store was read"
        );
        rounds.print(
            ours.name,
            got.gigabytes_per_second() * 1e3,
            got.cpu_per_gib(),
        );
        warm.push(got.cpu_per_gib());
    }
    let [cold, they] = [GLIMPSE, GLANCE]
        .map(|side| rounds.values_per_round(side, |cost| rounds.cpu_per_gib(cost)));
    let row = |how, we, bar| {
        let what = format!("server CPU, {how}, reference without a cache");
        Row::new(id, what, "s/GiB", we, &they, PassCriterion::AtMost(bar))
    };
    Ok(vec![
        row("cold with the fill", &cold, 0.5),
        row("warm", &warm, 0.1),
    ])
}

/// Measures one cold download from each service, of an image that the service itself stored.
fn measure_both(stage: &StoreFixture, store: Store, rounds: &mut TransferRounds) -> Result<()> {
    let (node, reference) = (&stage.node, stage.glance()?);
    let size = stage.options.object_bytes();
    let ours = stage.image(node.api, store)?;
    let theirs = stage.image(reference.api, store)?;
    let ((), cost) = stage.measure_cold(size, || {
        cold_reads::download_whole(node.api, &ours.path, size)
    })?;
    rounds.add(GLIMPSE, cost);
    let download = || cold_reads::download_whole(reference.api, &theirs.path, size);
    rounds.add(GLANCE, Cost::measure(reference.process.pid(), download)?.1);
    Ok(())
}
