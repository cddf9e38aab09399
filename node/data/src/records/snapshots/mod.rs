//! Snapshots of the registry as backup files: their header, and the names and the destination of scheduled snapshots.
//! The `snapshotter` worker writes those, and `glimpse cluster snapshot` lists and fetches them.

pub mod destination;
pub mod header;
pub mod name;
