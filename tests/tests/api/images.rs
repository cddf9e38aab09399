//! Tests for image records and their members, tags, locations and tasks.

mod actions;
mod create;
mod delete;
mod encryption;
mod etag;
mod list;
mod locations;
mod members;
mod patch;
mod raw_view;
mod schemas;
mod show;
mod tags;
mod tasks;
