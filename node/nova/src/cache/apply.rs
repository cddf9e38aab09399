//! Carries out the decision for one of the edge's files. Nova changes its cache at any time, so every change to an
//! entry checks again, under Nova's lock, what the decision relied on. All functions block on disk I/O.
//!
//! Each entry has its own lock, and Nova may make a disk until the edge holds it. Entries therefore cannot share a scan
//! of the disks. The scan is the last check, because it is the slowest.

use std::{
    collections::HashMap,
    fs, io,
    path::PathBuf,
    time::{Duration, Instant, SystemTime},
};

use super::{
    Nova,
    base::not_found_as_none,
    lazy::{LazyImages, LazyState},
    plan::{Attachment, FileAction},
    report::State,
    scan::{Disks, ScannedFile},
};

/// The files whose entries are about to be removed, each with the start of its wait and its modification time then.
///
/// Nova looks for an entry, touches it and inspects it before it takes its lock to make a disk. An entry is therefore
/// removed only after it has not been touched for `edge.nova.poll_interval`, or less if the disk fills up.
pub(super) type Withdrawals = HashMap<PathBuf, (Instant, SystemTime)>;

/// Carries out `action`. A withdrawal takes `delay`. Returns true if an entry was removed.
pub(super) fn apply_file_action(
    nova: &Nova,
    lazy: &LazyImages,
    found: &ScannedFile<'_>,
    action: FileAction,
    withdrawals: &mut Withdrawals,
    delay: Duration,
) -> io::Result<bool> {
    let file = &found.file;
    // An unused lazy image ages like Nova's own files.
    let interval = if found.is_evictable() {
        Duration::MAX
    } else {
        nova.config.poll_interval
    };
    let waiting = withdrawals.remove(&file.path);

    match action {
        FileAction::Keep => {}
        FileAction::Refresh => file.touch_if_old(interval)?,
        FileAction::InstallFile | FileAction::InstallLink => {
            file.touch_if_old(interval)?;
            let locked = nova.base.lock_image_entry(file.name.id)?;
            let is_refused = action == FileAction::InstallLink
                && lazy
                    .status(file.name)
                    .is_none_or(|status| status.reason.is_some());
            if is_refused
                || !found
                    .offer
                    .is_some_and(|offer| Disks::scan(nova).all_expect_offered_format(offer))
            {
                let cause = "its state changed during the update";
                return Err(io::Error::new(io::ErrorKind::WouldBlock, cause));
            }
            if action == FileAction::InstallFile {
                locked.install_hard_link(&file.path)?
            } else {
                locked.install_symlink(file.name)?
            }
        }
        FileAction::Withdraw => {
            let untouched = waiting.filter(|(_, modified)| *modified == file.modified);
            let since = untouched.map_or_else(Instant::now, |(since, _)| since);
            withdrawals.insert(file.path.clone(), (since, file.modified));
            if since.elapsed() >= delay {
                return remove_cache_entry_if_unused(nova, found);
            }
        }
        FileAction::RemoveLink => return remove_cache_entry_if_unused(nova, found),
        FileAction::Delete if found.status.is_some() => lazy.withdraw(file.name),
        FileAction::Delete => not_found_as_none(fs::remove_file(&file.path))?.unwrap_or_default(),
    }
    Ok(false)
}

fn remove_cache_entry_if_unused(nova: &Nova, found: &ScannedFile<'_>) -> io::Result<bool> {
    let file = &found.file;
    let locked = nova.base.lock_image_entry(found.file.name.id)?;
    let is_unused = file.relation_to_cache_entry(locked.entry()?) == found.facts.attachment
        && fs::metadata(&file.path)?.modified()? == file.modified
        && !Disks::scan(nova).may_use_image(file.name.id);
    if is_unused {
        locked.remove()?;
    }
    Ok(is_unused)
}

/// Returns the state of a file's image after `action` has succeeded, with its reason. `no_links` is the reason why the
/// edge can make no links, if there is one.
pub(super) fn image_state_after_file_action(
    found: &ScannedFile<'_>,
    action: FileAction,
    no_links: Option<&str>,
) -> (State, Option<String>) {
    let facts = found.facts;
    let attachment = facts.attachment;
    let no_links = no_links.map(str::to_owned);
    let hold = match found.status.as_ref().and_then(|status| status.held_for) {
        None => String::new(),
        Some(time) if time.is_zero() => "; the upstream does not hold it".to_owned(),
        Some(time) => format!("; the upstream holds it for {} h", time.as_secs() / 3600),
    };

    if facts.is_wanted == Some(false) {
        let user = match (facts.has_disks, facts.is_open) {
            (true, _) => "; an instance's disk still uses it",
            (false, true) => "; a guest still has it open",
            (false, false) => "",
        };
        return (
            State::Withdrawn,
            Some(format!("{}{user}{hold}", found.reason)),
        );
    }
    if attachment == Attachment::Other {
        return (State::Foreign, None);
    }
    if matches!(action, FileAction::RemoveLink | FileAction::Delete)
        || (attachment, action) == (Attachment::Absent, FileAction::Keep)
    {
        return match no_links {
            Some(_) => (State::Skipped, no_links),
            None => (State::Waiting, None),
        };
    }

    let is_link = attachment == Attachment::Link || action == FileAction::InstallLink;
    match (&found.status, is_link) {
        (None, false) if found.file.seeded_as.is_some() => (State::Seeded, None),
        (_, false) => (State::Complete, None),
        (Some(status), true) if status.state == LazyState::Complete => {
            let reason = "all data is present; the link stays while a guest may be starting";
            (State::Filling, Some(reason.to_owned()))
        }
        (Some(status), true) if status.state != LazyState::Offered => {
            let progress = format!(
                "{} of {} bytes are present{hold}",
                status.present_bytes, status.size
            );
            (State::Filling, no_links.or(Some(progress)))
        }
        (_, true) => (State::Lazy, no_links),
    }
}
