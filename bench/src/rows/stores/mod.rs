//! The `stores` benchmark suite measures Swift, RBD, S3 and HTTP through a node. It compares the node with the fastest
//! native client of each store and with Glance's drivers, all on the same storage servers.
//!
//! Nothing is pinned to a CPU. "Cold" refers only to the node's cache; the storage servers' caches are equally warm for
//! every side.

mod download;
mod fixture;
mod headline;
mod ranges;
mod rounds;
mod server_store;
mod servers;
mod store;
mod upload;

use std::rc::Rc;

use anyhow::Result;

use self::{
    fixture::{StoreContainers, StoreFixture},
    store::Store::{self, Http, Rbd, S3, Swift, Thin},
};
pub(super) use self::{
    fixture::{wait_for_cache_writes, wait_until},
    headline::measure_cold_downloads,
    server_store::ServerStore,
};
use crate::{Options, row::Row};

type Measure = fn(&StoreFixture, &'static str, Store) -> Result<Vec<Row>>;

/// For each benchmark: its ID, its function, the stores that it needs (starting with the one under test), and whether
/// it needs Glance.
const ROWS: [(&str, Measure, &[Store], bool); 24] = [
    ("up-swift", upload::measure_full_upload, &[Swift], true),
    ("down-swift", download::measure_throughput, &[Swift], true),
    ("cpu-swift", download::measure_cpu, &[Swift], true),
    ("range-swift", ranges::measure_range_rate, &[Swift], false),
    (
        "first-byte-swift",
        ranges::measure_first_byte,
        &[Swift],
        false,
    ),
    ("up-rbd", upload::measure_full_upload, &[Rbd], true),
    ("down-rbd", download::measure_throughput, &[Rbd], true),
    ("cpu-rbd", download::measure_cpu, &[Rbd], true),
    ("range-rbd", ranges::measure_range_rate, &[Rbd], false),
    (
        "range-64k-rbd",
        ranges::measure_small_range_rate,
        &[Rbd],
        false,
    ),
    ("first-byte-rbd", ranges::measure_first_byte, &[Rbd], false),
    ("up-s3", upload::measure_full_upload, &[S3], true),
    ("down-s3", download::measure_throughput, &[S3], true),
    ("cpu-s3", download::measure_cpu, &[S3], true),
    ("range-s3", ranges::measure_range_rate, &[S3], false),
    (
        "range-64k-s3",
        ranges::measure_small_range_rate,
        &[S3],
        false,
    ),
    ("first-byte-s3", ranges::measure_first_byte, &[S3], false),
    ("down-http", download::measure_throughput, &[Http], true),
    ("cpu-http", download::measure_cpu, &[Http], true),
    ("range-http", ranges::measure_range_rate, &[Http], false),
    (
        "range-64k-http",
        ranges::measure_small_range_rate,
        &[Http],
        false,
    ),
    (
        "first-byte-http",
        ranges::measure_first_byte,
        &[Http],
        false,
    ),
    ("thin-rbd", upload::measure_thin_upload, &[Thin], true),
    (
        "isolate",
        ranges::measure_store_isolation,
        &[S3, Http],
        false,
    ),
];

pub(crate) fn stores(options: &Options) -> Result<Vec<Row>> {
    options.check_rows(&ROWS.map(|(id, ..)| id))?;
    let wanted = || {
        ROWS.into_iter()
            .filter(|(id, ..)| options.is_row_selected(id))
    };
    let stores = wanted()
        .flat_map(|(_, _, stores, _)| stores)
        .copied()
        .collect();
    let containers = Rc::new(StoreContainers::create(options, stores)?);
    let stage = StoreFixture::start(
        options,
        containers,
        wanted().any(|(.., reference)| reference),
    )?;
    let mut rows = Vec::new();
    let mut failed = Vec::new();
    for (id, measure, stores, _) in wanted() {
        let measured = measure(&stage, id, stores[0]);
        super::finish_benchmark(
            options,
            &mut failed,
            id,
            measured.map(|new| rows.extend(new)),
        );
    }
    rows.extend(failed.into_iter().map(Row::from_error));
    Ok(rows)
}
