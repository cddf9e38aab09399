//! Decides what happens to each file that the edge has made. The functions are pure, because a wrong decision can
//! take a disk from a guest.

/// How the entry in Nova's cache relates to one of the edge's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Attachment {
    /// The image has no entry.
    Absent,
    /// The entry is the link to the file in the view.
    Link,
    /// The entry is the file itself.
    File,
    /// The entry is something else, such as Nova's own download.
    Other,
}

/// What is known about one of the edge's files.
#[derive(Debug, Clone, Copy)]
pub(super) struct FileFacts {
    /// Whether the file should be offered to Nova. `None` until the edge has listed the images once.
    pub(super) is_wanted: Option<bool>,
    pub(super) attachment: Attachment,
    pub(super) is_complete: bool,
    /// A guest has the file open through the view.
    pub(super) is_open: bool,
    /// An instance's disk names the entry as its backing file, or the disks could not be read.
    pub(super) has_disks: bool,
    /// Every such disk expects the format that the file has.
    pub(super) suits_disks: bool,
    /// Nova can open a link into the view.
    pub(super) can_link: bool,
    /// Nova has touched or opened the link, and may be about to make a disk although the upstream fails.
    pub(super) may_be_booting: bool,
}

/// What to do with one of the edge's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileAction {
    /// Leave the entry, and keep Nova from removing it as unused.
    Refresh,
    /// Change nothing.
    Keep,
    InstallFile,
    InstallLink,
    /// Remove the entry once Nova has had time to finish a disk that it may be making from it.
    Withdraw,
    /// Remove the link at once, because Nova cannot use it.
    RemoveLink,
    /// Delete the file, which no entry refers to.
    Delete,
}

pub(super) fn choose_file_action(file: FileFacts) -> FileAction {
    let is_unwanted = file.is_wanted == Some(false);
    match file.attachment {
        Attachment::Link if !file.can_link && !file.has_disks => {
            if file.may_be_booting {
                FileAction::Withdraw
            } else {
                FileAction::RemoveLink
            }
        }
        Attachment::Link | Attachment::File if !is_unwanted => FileAction::Refresh,
        Attachment::Link | Attachment::File if file.has_disks => FileAction::Keep,
        Attachment::Link | Attachment::File => FileAction::Withdraw,
        Attachment::Absent if file.is_wanted.is_none() => FileAction::Keep,
        Attachment::Absent if !is_unwanted && file.suits_disks => {
            match (file.is_complete, file.can_link) {
                (true, _) => FileAction::InstallFile,
                (false, true) => FileAction::InstallLink,
                (false, false) => FileAction::Keep,
            }
        }
        // The file may be the only copy of what a disk needs.
        Attachment::Absent if file.has_disks => FileAction::Keep,
        Attachment::Absent | Attachment::Other if file.is_open => FileAction::Keep,
        Attachment::Absent | Attachment::Other => FileAction::Delete,
    }
}

pub(super) const NO_UPSTREAM: &str =
    "the upstream is unreachable, or the edge cannot list its images";
pub(super) const NO_SPACE: &str =
    "it does not fit into edge.nova.budget, or would not leave edge.nova.min_free_space";

/// Returns the first of `candidates` that together free `bytes`. Each candidate comes with the bytes that it takes.
pub(super) fn choose_evictions<T>(
    candidates: impl IntoIterator<Item = (T, u64)>,
    mut bytes: u64,
) -> Vec<T> {
    let mut chosen = Vec::new();
    for (candidate, usage) in candidates {
        if bytes > 0 && usage > 0 {
            bytes = bytes.saturating_sub(usage);
            chosen.push(candidate);
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::{Attachment::*, FileAction::*, *};

    #[test]
    fn file_actions_never_remove_needed_data() {
        for is_wanted in [None, Some(false), Some(true)] {
            for (attachment, bits) in [Absent, Link, File, Other]
                .into_iter()
                .flat_map(|entry| (0..64).map(move |bits| (entry, bits)))
            {
                let [
                    is_complete,
                    is_open,
                    has_disks,
                    suits_disks,
                    can_link,
                    may_be_booting,
                ] = [1, 2, 4, 8, 16, 32].map(|bit| bits & bit != 0);
                let file = FileFacts {
                    is_wanted,
                    attachment,
                    is_complete,
                    is_open,
                    has_disks,
                    suits_disks,
                    can_link,
                    may_be_booting,
                };
                let is_ours = matches!(attachment, Link | File);
                let may_install = attachment == Absent && is_wanted == Some(true) && suits_disks;
                let is_allowed = match choose_file_action(file) {
                    Keep => !(attachment == Link && !can_link && !has_disks),
                    Refresh => is_ours && is_wanted != Some(false),
                    InstallFile => may_install && is_complete,
                    InstallLink => may_install && can_link,
                    Withdraw => {
                        is_ours
                            && !has_disks
                            && (is_wanted == Some(false)
                                || (attachment == Link && !can_link && may_be_booting))
                    }
                    RemoveLink => attachment == Link && !has_disks && !can_link && !may_be_booting,
                    Delete => {
                        !is_open && (attachment == Other || (attachment == Absent && !has_disks))
                    }
                };
                assert!(is_allowed, "{file:?}");
            }
        }
    }

    #[test]
    fn eviction_stops_when_enough_is_free() {
        let candidates = [('a', 0), ('b', 5), ('c', 5), ('d', 5)];
        assert_eq!(choose_evictions(candidates, 6), ['b', 'c']);
        assert!(choose_evictions(candidates, 0).is_empty());
    }
}
