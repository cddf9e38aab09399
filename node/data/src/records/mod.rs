//! State that the API and the workers share, and keep in the registry's internal records or in a store.

pub mod deletions;
pub mod holds;
pub mod key_deletion;
pub mod kind;
pub mod removed_locations;
pub mod snapshots;
pub mod stored_boots;
pub mod table;
