//! Sets a registry that is in the future back to the present.
//!
//! Listings and workers rely on no image being newer than the registry's time. So each command redates one batch of
//! records, and only the command that finds none left lowers the time.

use std::{sync::Arc, time::Duration};

use glimpse_base::Timestamp;
use glimpse_model::image::Image;
use glimpse_replication::LogIndex;

use crate::{
    Result, View,
    cluster::ClusterCommand,
    command::Command,
    machine::{Change, UploadState},
    tables,
};

/// The key of the internal record that a rewind writes. The value is the new time in microseconds.
const REWIND_NOTE: &str = "time-rewound-to";

/// The number of images, and of tasks, that one command redates. It is part of the state machine.
const BATCH: usize = 256;

/// A registry that is no further ahead is left alone, so a second rewind does nothing. Part of the state machine.
const MIN_AHEAD: Duration = Duration::from_secs(10);

/// Returns true if a rewind that was proposed at `proposed_at` changes a registry whose time is `now`.
pub(crate) fn is_needed(proposed_at: Timestamp, now: Timestamp) -> bool {
    now.since(proposed_at) > MIN_AHEAD
}

/// Returns the command that writes the record of a rewind. In the log, it stands for the rewind itself.
pub(crate) fn note_command(to: Timestamp) -> ClusterCommand {
    ClusterCommand::PutNote {
        key: REWIND_NOTE.to_owned(),
        note: Some(to.0.to_string()),
    }
}

/// Returns the new time if `command` is the result of [`note_command`].
pub(crate) fn requested_time(command: &Command) -> Option<Timestamp> {
    let Command::Cluster(ClusterCommand::PutNote { key, note }) = command else {
        return None;
    };
    if key != REWIND_NOTE {
        return None;
    }
    note.as_ref()?.parse().ok().map(Timestamp)
}

/// Returns the changes of the command at `index`, and whether they complete the rewind.
pub(crate) fn next_changes(
    view: &View,
    to: Timestamp,
    index: LogIndex,
) -> Result<(Vec<Change>, bool)> {
    let images = view.changed_after(to, BATCH)?;
    let tasks = view.tasks(None, true, BATCH, |task| task.updated_at > to)?;
    let is_complete = images.len() < BATCH && tasks.len() < BATCH;
    let mut changes = Vec::new();

    let dated_by_others = view.state().out_of_order_rows(|time| time > to)?;
    for image in images.iter().take(BATCH) {
        let before = tables::record(view.state(), image.row)?;
        let mut after = Image::clone(&before);
        after.version = index;
        after.updated_at = to;
        if !dated_by_others.contains(image.row) {
            after.created_at = after.created_at.min(to);
        }
        changes.push(Change::PutImage {
            before: Some(before),
            after: Arc::new(after),
        });
    }

    for before in tasks {
        let mut after = before.clone();
        after.updated_at = to;
        after.expires_at = before
            .expires_at
            .map(|end| move_deadline(end, before.updated_at, to));
        after.run.lease_until = move_deadline(before.run.lease_until, before.updated_at, to);
        changes.push(Change::PutTask {
            before: Some(Box::new(before)),
            after: Box::new(after),
        });
    }

    if is_complete {
        for row in view.uploads(None, usize::MAX)? {
            let stored: Option<UploadState> =
                view.state().decoded_row(tables::UPLOADS, &row.image_id.0)?;
            if let Some(mut state) = stored {
                state.upload.lease_until = move_deadline(row.upload.lease_until, view.time(), to);
                changes.push(Change::PutUpload(row.image_id, state));
            }
        }
    }
    Ok((changes, is_complete))
}

/// Returns a deadline that is as far from `to` as `end` is from `from`. A deadline before `from` may have been set
/// while the time was still right, so it stays. So does one that means "never".
fn move_deadline(end: Timestamp, from: Timestamp, to: Timestamp) -> Timestamp {
    if end < from || end.0 == u64::MAX {
        end
    } else {
        to.plus(end.since(from))
    }
}
