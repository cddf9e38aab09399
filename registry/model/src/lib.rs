//! The records of the Image API and the queries over them, as plain data. The registry stores them. The configuration,
//! the policy and the edge use them without a registry.
//!
//! The order of fields and variants is part of the stored formats.

pub mod collation;
pub mod copies;
pub mod events;
pub mod image;
pub mod import;
pub mod metadef;
pub mod query;
pub mod status;
