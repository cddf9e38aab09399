//! The `stores` benchmark suite measures Swift, RBD, S3 and HTTP through a node. It compares the node with the fastest
//! native client of each store and with Glance's drivers, all on the same storage servers.
//!
//! Nothing is pinned to a CPU. "Cold" refers only to the node's cache; the storage servers' caches are equally warm for
//! every side.

mod download;
mod fixture;
mod ranges;
mod rounds;
mod servers;
mod store;
mod upload;

use anyhow::Result;

use self::{
    fixture::StoreFixture,
    store::Store::{self, Http, Rbd, S3, Swift, Thin},
};
use crate::{Options, row::Row};

type Measure = fn(&StoreFixture, &'static str, Store) -> Result<Vec<Row>>;

/// For each benchmark: its ID, its function, the stores that it needs (starting with the one under test), and whether
/// it needs Glance.
const ROWS: [(&str, Measure, &[Store], bool); 24] = [
    ("up-swift", upload::whole, &[Swift], true),
    ("down-swift", download::rate, &[Swift], true),
    ("cpu-swift", download::cpu, &[Swift], true),
    ("range-swift", ranges::rate, &[Swift], false),
    ("first-byte-swift", ranges::first_byte, &[Swift], false),
    ("up-rbd", upload::whole, &[Rbd], true),
    ("down-rbd", download::rate, &[Rbd], true),
    ("cpu-rbd", download::cpu, &[Rbd], true),
    ("range-rbd", ranges::rate, &[Rbd], false),
    ("range-64k-rbd", ranges::small_rate, &[Rbd], false),
    ("first-byte-rbd", ranges::first_byte, &[Rbd], false),
    ("up-s3", upload::whole, &[S3], true),
    ("down-s3", download::rate, &[S3], true),
    ("cpu-s3", download::cpu, &[S3], true),
    ("range-s3", ranges::rate, &[S3], false),
    ("range-64k-s3", ranges::small_rate, &[S3], false),
    ("first-byte-s3", ranges::first_byte, &[S3], false),
    ("down-http", download::rate, &[Http], true),
    ("cpu-http", download::cpu, &[Http], true),
    ("range-http", ranges::rate, &[Http], false),
    ("range-64k-http", ranges::small_rate, &[Http], false),
    ("first-byte-http", ranges::first_byte, &[Http], false),
    ("thin-rbd", upload::thin, &[Thin], true),
    ("isolate", ranges::isolate, &[S3, Http], false),
];

pub(crate) fn stores(options: &Options) -> Result<Vec<Row>> {
    options.check_rows(&ROWS.map(|(id, ..)| id))?;
    let wanted = || ROWS.into_iter().filter(|(id, ..)| options.wants(id));
    let stores = wanted()
        .flat_map(|(_, _, stores, _)| stores)
        .copied()
        .collect();
    let stage = StoreFixture::start(options, stores, wanted().any(|(.., reference)| reference))?;
    let mut rows = Vec::new();
    let mut failed = Vec::new();
    for (id, measure, stores, _) in wanted() {
        let measured = measure(&stage, id, stores[0]);
        super::record_failure(&mut failed, id, measured.map(|new| rows.extend(new)));
    }
    rows.extend(failed.into_iter().map(Row::from_error));
    Ok(rows)
}
