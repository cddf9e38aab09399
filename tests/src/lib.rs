//! Vocabulary of the black-box tests: a real node in a process of its own, clients with an
//! identity, and what they say in one line. The tests beside it (`tests/tests`) know the Image API
//! and nothing of the node's insides.
//!
//! `GLIMPSE_BIN` names the binary under test; `cargo xtask test` builds it and sets it.

mod answer;
mod balancer;
mod barbican;
mod client;
mod command;
mod data;
mod database;
mod disk;
pub mod history;
mod keystone;
mod line;
mod node;
mod origin;
mod persona;
mod ports;
mod raw;
pub mod samples;
mod script;
pub mod sites;
mod swift;
mod tls;
mod web;
mod workers;

pub use answer::Answer;
pub use balancer::Balancer;
pub use barbican::Barbican;
pub use client::{Call, Client, PATCH_V20, PATCH_V21};
pub use command::{Output, command, glimpse, glimpse_into};
pub use data::{Random, md5_hex, random_bytes, sha512_hex};
pub use database::{Database, MariaDb};
pub use disk::SmallDisk;
pub use keystone::{Keystone, PASSWORD};
pub use line::{Fault, Line};
pub use node::{MARKER, Node, Refusal, Setup, eventually};
pub use origin::Origin;
pub use persona::Persona;
pub use ports::free_port;
pub use raw::{Raw, exchange};
pub use rustix::process::Signal;
pub use script::Script;
pub use swift::Swift;
pub use tls::{TestAuthority, TestCertificate, TlsVersion};
pub use web::{Page, Web};
