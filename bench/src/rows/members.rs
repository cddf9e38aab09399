//! The `members` benchmark checks that adding a member to an image does not get slower as the image gains members.

use std::time::Instant;

use anyhow::Result;

use super::edge::client::VerifyingClient;
use crate::{
    Options,
    api::Api,
    glimpse::{Glimpse, NO_ACCESS_LOG},
    row::{PassCriterion, Row},
};

pub(super) const ROW: &str = "members";

pub(super) fn run(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    if !options.is_row_selected(ROW) {
        return Ok(());
    }
    let data = super::fresh_data_dir(options, "glimpse-members")?;
    let settings = format!("[limits]\nimage_member_quota = -1\n{NO_ACCESS_LOG}");
    let node = Glimpse::start_with(options, &data, &settings)?;
    let mut many = Vec::new();
    let mut few = Vec::new();
    for _ in options.each_round() {
        few.push(add_members(node.api, 200)?);
        many.push(add_members(node.api, 2000)?);
    }
    let what = "adding 2,000 members to one image; adding 200";
    rows.push(Row::new(
        ROW,
        what,
        "s",
        &many,
        &few,
        PassCriterion::AtMost(11.0),
    ));
    Ok(())
}

/// Adds `count` members to a new image, one after the other on one connection, and returns the seconds taken.
fn add_members(api: Api, count: usize) -> Result<f64> {
    let path = format!("/v2/images/{}/members", api.create(ROW)?);
    let mut client = VerifyingClient::from_api(api)?;
    let begun = Instant::now();
    for _ in 0..count {
        // Keystone's project IDs are random, so members do not arrive in sorted order.
        let project = uuid::Uuid::new_v4().simple();
        client.post(&path, &format!(r#"{{"member": "{project}"}}"#))?;
    }
    Ok(begun.elapsed().as_secs_f64())
}
