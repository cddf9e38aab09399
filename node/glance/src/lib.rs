//! Reads what a cloud has set up for Glance: its configuration files ([`convert`]) and the address of its database
//! ([`database`]). A node loads its configuration through [`load_config`], which accepts Glance's files too.

pub mod convert;
pub mod database;
mod load;

pub use self::load::{load_config, load_database_only, load_without_cluster_ca};
