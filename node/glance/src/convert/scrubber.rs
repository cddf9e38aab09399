//! Converts delayed deletion. Glance's API only marks an image as deleted. `glance-scrubber` removes its data later, and
//! has its own configuration files, which may be on another host. If no scrubber runs, the data stays forever.

use std::{
    collections::BTreeSet,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail};
use glimpse_config::glance::{RETENTION_KEY, UNKNOWN_RETENTION_DAYS};

use super::{
    direct::OWN_GROUP,
    draft::{Draft, format_group_and_option},
    files::{FileLocator, MAX_FILE_BYTES, sorted_conf_files},
    ini::DEFAULT,
    options::Options,
    types,
};

/// The files and the drop-in directories that the scrubber reads by default.
const FILES: [&str; 2] = ["glance.conf", "glance-scrubber.conf"];
const DROP_INS: [&str; 2] = ["glance.conf.d", "glance-scrubber.conf.d"];

const DEFAULT_WAKEUP_SECONDS: u64 = 300;
const MAX_SECONDS: u64 = UNKNOWN_RETENTION_DAYS * 86_400;

/// The scrubber's options. Each has the longest value in any file, because the scrubber's command line decides which
/// file overrides which, and is unknown here.
#[derive(Default)]
struct Schedule {
    scrub_time: Option<u64>,
    wakeup_time: Option<u64>,
    is_daemon: bool,
}

impl Schedule {
    fn add(&mut self, options: &Options) -> anyhow::Result<()> {
        self.scrub_time = self.scrub_time.max(seconds(options, "scrub_time")?);
        self.wakeup_time = self.wakeup_time.max(seconds(options, "wakeup_time")?);
        self.is_daemon |= options.is_true(DEFAULT, "daemon");
        Ok(())
    }

    fn add_file(&mut self, path: &Path) -> anyhow::Result<()> {
        let text = match glimpse_base::text::read_at_most(path, MAX_FILE_BYTES) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let mut options = Options::default();
        options.merge_ini_text(&text)?;
        self.add(&options)
    }
}

/// Sets how long nodes keep the data of deleted images, if Glance delays deletions.
pub(super) fn convert_delayed_delete(options: &Options, files: &FileLocator, draft: &mut Draft) {
    if !options.is_true(DEFAULT, "delayed_delete") {
        return;
    }

    let source = format_group_and_option(DEFAULT, "scrub_time");
    match retention_seconds(options, files) {
        Ok(seconds) => draft.set(
            RETENTION_KEY,
            format!("{}s", seconds.clamp(1, MAX_SECONDS)),
            &source,
        ),
        Err(cause) => {
            let period = format!("{UNKNOWN_RETENTION_DAYS}d");
            let why = format!(
                "is unknown ({cause:#}), so the data of deleted images is kept until you set {RETENTION_KEY} to less than {period}"
            );
            draft.set(RETENTION_KEY, period, &source);
            if options.get_non_empty(OWN_GROUP, RETENTION_KEY).is_none() {
                draft.report_note(source, why);
            }
        }
    }
}

/// Returns how long Glance keeps the data of a deleted image, or why that is unknown.
fn retention_seconds(options: &Options, files: &FileLocator) -> anyhow::Result<u64> {
    // The API's files count too, because a scrubber is often started with them.
    let mut schedule = Schedule::default();
    schedule.add(options)?;
    for path in scrubber_files(files)? {
        let added = schedule.add_file(&path);
        added.with_context(|| path.display().to_string())?;
    }

    if let Some(seconds @ 1..) = schedule.scrub_time {
        return Ok(seconds);
    }
    // Without a delay, data stays until the scrubber's next run. Only a daemon has that interval in its files.
    if !schedule.is_daemon {
        bail!("neither glance-scrubber.conf nor the API's files set it above 0");
    }
    Ok(schedule.wakeup_time.unwrap_or(DEFAULT_WAKEUP_SECONDS))
}

/// Returns the files that a scrubber would look for next to the API's files. They need not exist.
fn scrubber_files(files: &FileLocator) -> anyhow::Result<BTreeSet<PathBuf>> {
    let mut paths = BTreeSet::new();
    for folder in files.folders() {
        paths.extend(FILES.map(|name| folder.join(name)));
        for drop_in in DROP_INS.map(|name| folder.join(name)) {
            if drop_in.is_dir() {
                paths.extend(sorted_conf_files(&drop_in)?);
            }
        }
    }
    Ok(paths)
}

fn seconds(options: &Options, name: &str) -> anyhow::Result<Option<u64>> {
    let Some(value) = options.get_non_empty(DEFAULT, name) else {
        return Ok(None);
    };
    match types::parse_integer(&value).map(u64::try_from) {
        Some(Ok(seconds)) => Ok(Some(seconds)),
        Some(Err(_)) | None => bail!("{name} is not a number of seconds"),
    }
}
