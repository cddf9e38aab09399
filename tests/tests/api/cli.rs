//! Tests for the `glimpse` commands.

mod cache_explain;
mod catalog;
mod check_start;
mod commands;
mod common_options;
mod configuration;
mod doctor;
mod doctor_clones;
mod doctor_services;
mod edge;
mod from_glance;
mod glance_files;
mod image;
mod replicate;
mod service_user;
mod store;
mod text_files;
mod warnings;
