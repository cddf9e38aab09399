//! The harness for the black-box tests.
//!
//! It runs real nodes in separate processes and provides clients that have an identity and one-line helpers for common
//! calls. The tests in `tests/tests` use the Image API and know nothing of the node's internals.
//!
//! `GLIMPSE_BIN` is the path of the binary under test. `cargo xtask test` builds the binary and sets the variable.

mod balancer;
mod barbican;
mod client;
mod cluster_limit;
mod command;
mod data;
mod database;
mod disk;
mod executable;
mod fault_proxy;
pub mod history;
mod keystone;
mod mock;
mod node;
mod origin;
mod persona;
mod ports;
mod raw;
mod response;
pub mod samples;
mod script;
pub mod sites;
mod swift;
mod tls;
mod wait;
mod web;
mod workers;

pub use balancer::Balancer;
pub use barbican::Barbican;
pub use client::{Client, PATCH_V20, PATCH_V21, TestRequest, merge_json};
pub use command::{Output, command, command_with_binary, glimpse, glimpse_into};
pub use data::{
    Random, compressed_qcow2, hex, md5_hex, random_bytes, rebuilt_image, sha256_hex, sha512_hex,
    sparse_disk,
};
pub use database::{Database, MariaDb};
pub use disk::SmallDisk;
pub use executable::earlier_binary;
pub use fault_proxy::{Fault, FaultProxy};
pub use keystone::{Keystone, PASSWORD};
pub use mock::{
    MockReply, MockRequest, mock_http, mock_s3, mock_s3_with_filter, mock_server,
    read_request_head, serve_mock,
};
pub use node::{MARKER, Node, Setup, StartFailure};
pub use origin::Origin;
pub use persona::Persona;
pub use ports::{free_address, free_port};
pub use raw::{RawConnection, exchange};
pub use response::{TestResponse, assert_contains};
pub use rustix::process::Signal;
pub use script::Script;
pub use swift::Swift;
pub use tls::{TestAuthority, TestCertificate, TlsVersion, crypto_provider};
pub use wait::{eventually, unix_seconds, wait_until};
pub use web::{WebPage, WebServer};
