//! Tests a real node that has RBD, S3, Swift and file stores at the same time, against real servers. `node/store/tests`
//! covers each driver on its own.
//!
//! The `stores` and `exchange` stages start the servers. To start them manually, use the `up` and `env` commands of the
//! scripts in `tests/servers`.

mod audit;
mod backend;
mod ceph_daily_work;
mod check;
mod console;
mod copies;
mod data_loss;
mod glance_interop;
mod helpers;
mod holds;
mod keystone;
mod leftovers;
mod lifecycle;
mod locations;
mod outages;
mod raw_copies;
mod repair;
mod secrets;
mod snapshots;
mod tenants;
