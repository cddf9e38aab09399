//! Tests of the state machine, the tables and listings, mostly without a Raft group.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "a test that gets another answer than it expects fails with it"
)]

mod audit;
mod checkpoints;
mod crash;
mod fixture;
mod full_disk;
mod golden;
mod handle;
mod listing;
mod lost_response;
mod metadefs;
mod model;
mod reports;
mod rescue;
mod rules;
mod simulation;
