//! Black-box tests of the Image API, with one module per area. Each test is named after the behavior that it requires.
//!
//! The modules form a single binary, so that it is linked only once and the tests share the CPU cores.

mod auth;
mod cli;
mod cluster;
mod edge;
mod http;
mod images;
mod metadefs;
mod operations;
mod storage;
mod transfer;
mod workers;
