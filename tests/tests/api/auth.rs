//! Tests for authentication, authorization and the published security advisories.

mod access_rules;
pub(crate) mod admin_token;
mod advisories;
mod image_host;
pub(crate) mod keystone;
mod logins;
mod others_reads;
pub(crate) mod policy;
mod policy_rules;
mod policy_servers;
mod property_protections;
mod security_table;
pub(crate) mod visibility;
