//! A real node whose stores are RBD, S3, Swift and a directory at once, on real servers (image-api 7). What each driver
//! does by itself is in `node/store/tests`.
//!
//! Stages `stores` and `exchange` start the servers. By hand: `up` and `env` of the scripts in `tests/servers`.

mod audit;
mod check;
mod copies;
mod data_loss;
mod exchange;
mod healing;
mod keystone;
mod leftovers;
mod life;
mod locations;
mod outages;
mod place;
mod rig;
mod secrets;
mod tenants;
