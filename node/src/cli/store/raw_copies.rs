//! `glimpse store raw-copies`: lists and removes the raw copies in the pools of the RBD stores.
//!
//! It reads no records, because going back to Glance removes those first. A running node checks that a copy exists before
//! it gives a consumer the location.

use std::collections::BTreeSet;

use clap::{Args, ValueEnum};
use glimpse_base::ImageId;
use glimpse_cli::output::{CommandError, CommandResult, Output, columns_with_header};
use glimpse_derived::raw_view::stranded::parse_key;
use glimpse_store::{
    Store, StoreError,
    rbd::{RAW_COPY_PREFIX, raw_copy_url},
};
use indicatif::HumanBytes;
use serde::Serialize;

use super::opened_store::OpenedStore;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// ID of the image whose copies to list or remove [default: all images]
    image: Option<ImageId>,
    /// Remove the copies that have no clones, or all of them
    #[arg(long, value_name = "WHICH")]
    remove: Option<Removal>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Removal {
    Unused,
    All,
}

#[derive(Default, Serialize)]
struct Report {
    copies: Vec<CopyRow>,
    errors: Vec<String>,
}

/// One raw copy. `None` means unknown.
#[derive(Serialize)]
struct CopyRow {
    store: String,
    image: String,
    rbd_name: String,
    used_bytes: Option<u64>,
    clone_count: Option<usize>,
    removed: bool,
}

pub(super) async fn run(
    stores: &[OpenedStore],
    arguments: &Arguments,
    output: Output,
) -> CommandResult {
    let stores = Vec::from_iter(stores.iter().filter(|opened| opened.config.kind == "rbd"));
    if stores.is_empty() {
        let message = "the configuration has no RBD store, so there is no pool to look in";
        return Err(CommandError::Usage(message.to_owned()));
    }

    let mut report = Report::default();
    let mut seen = BTreeSet::new();
    for opened in stores {
        if let Err(error) = visit_pool(opened, arguments, &mut seen, &mut report).await {
            let name = &opened.config.name;
            report.errors.push(format!("store {name:?}: {error}"));
        }
    }
    let code = u8::from(!report.errors.is_empty());
    Ok(output.print(&report, code, || format_report(&report, arguments)))
}

/// Adds the copies in one store's pool to the report. `seen` has the URLs of those that an earlier store in the same pool
/// has added.
async fn visit_pool(
    opened: &OpenedStore,
    arguments: &Arguments,
    seen: &mut BTreeSet<String>,
    report: &mut Report,
) -> Result<(), StoreError> {
    let store = opened.store.clone()?;
    let store = store.as_ref();
    let mut keys = store.raw_copy_keys().await?;
    keys.sort();

    for key in keys {
        let (Some((image, _)), Some(url)) = (parse_key(&key), raw_copy_url(store, &key)) else {
            continue;
        };
        if arguments.image.is_some_and(|wanted| wanted != image) || !seen.insert(url.clone()) {
            continue;
        }

        let clone_count = match store.clone_names(&url).await {
            Ok(names) => Ok(names.len()),
            // The copy has no snapshot, because it is unfinished or half removed.
            Err(StoreError::NotFound) => Ok(0),
            Err(error) => Err(format!("cannot list its clones: {error}")),
        };
        let mut row = CopyRow {
            store: opened.config.name.clone(),
            image: image.to_string(),
            rbd_name: format!("{RAW_COPY_PREFIX}{key}"),
            used_bytes: store.used_bytes(&url).await.ok(),
            clone_count: clone_count.as_ref().ok().copied(),
            removed: false,
        };

        let outcome = match (arguments.remove, clone_count) {
            (Some(Removal::All), _) | (Some(Removal::Unused), Ok(0)) => {
                remove_copy(store, &url).await.map(|()| true)
            }
            (_, counted) => counted.map(|_| false),
        };
        match outcome {
            Ok(removed) => row.removed = removed,
            Err(error) => report.errors.push(format!("{}: {error}", row.rbd_name)),
        }
        report.copies.push(row);
    }
    Ok(())
}

/// With clones of format 2, Ceph moves the copy to the trash, where they can still read it.
async fn remove_copy(store: &dyn Store, url: &str) -> Result<(), String> {
    match store.delete(url).await {
        Ok(()) | Err(StoreError::NotFound) => Ok(()),
        Err(StoreError::InUse) => {
            let has_clones = store.has_clones(url).await.unwrap_or(false);
            let why = if has_clones {
                "it has clones of format 1; detach them with `rbd flatten`, or keep the copy"
            } else {
                "a node is writing it, or another client of Ceph has it open; try again later"
            };
            Err(why.to_owned())
        }
        Err(error) => Err(format!("cannot remove it: {error}")),
    }
}

fn format_report(report: &Report, arguments: &Arguments) -> String {
    let mut header = "STORE IMAGE USED CLONES RBD_NAME".to_owned();
    if arguments.remove.is_some() {
        header += " RESULT";
    }
    let mut rows = Vec::new();
    for copy in &report.copies {
        let used = copy.used_bytes.map(|bytes| HumanBytes(bytes).to_string());
        let clones = copy.clone_count.map(|count| count.to_string());
        let mut cells = vec![copy.store.clone(), copy.image.clone()];
        cells.extend([used, clones].map(|cell| cell.unwrap_or_else(|| "unknown".to_owned())));
        cells.push(copy.rbd_name.clone());
        if arguments.remove.is_some() {
            let result = match (copy.removed, copy.clone_count) {
                (false, _) => "kept",
                (true, Some(1..)) => "moved to the trash",
                (true, _) => "removed",
            };
            cells.push(result.to_owned());
        }
        rows.push(cells);
    }

    let mut text = columns_with_header(&header, rows);
    for error in &report.errors {
        text += &format!("Error: {error}\n");
    }
    text
}
