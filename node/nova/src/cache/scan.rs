//! Collects the facts on which one update decides: the edge's files, their entries, and what uses them. It changes no
//! entry. All functions block on disk I/O.

use std::{collections::HashSet, io};

use glimpse_base::ImageId;

use super::{
    Nova,
    base::nova_cache_file_name,
    catalog::{Catalog, Offer},
    disks::{self, BackingFiles},
    inventory::OwnFile,
    lazy::{LazyImages, LazyState, LazyStatus},
    plan::{Attachment, FileFacts, NO_UPSTREAM},
};

/// The instances' disks, or the reason why they could not all be read.
pub(super) struct Disks(pub(super) io::Result<BackingFiles>);

impl Disks {
    pub(super) fn scan(nova: &Nova) -> Self {
        Self(disks::find_instance_backing_files(&nova.base.instances))
    }

    /// Returns true if a disk may have the image's entry as its backing file.
    pub(super) fn may_use_image(&self, id: ImageId) -> bool {
        self.may_use_backing_file(&nova_cache_file_name(id))
    }

    /// Returns true if an instance may use a file of this name, as a backing file or through its own copy of a link.
    pub(super) fn may_use_backing_file(&self, name: &str) -> bool {
        !matches!(&self.0, Ok(disks) if !disks.contains_key(name))
    }

    /// Returns true if no disk can expect the image's entry in another format than `offer` has.
    pub(super) fn all_expect_offered_format(&self, offer: &Offer) -> bool {
        self.0.as_ref().is_ok_and(|disks| {
            let mut formats = disks
                .get(&nova_cache_file_name(offer.name.id))
                .into_iter()
                .flatten();
            formats.all(|format| format == offer.format)
        })
    }
}

/// One of the edge's files with all that is known about it.
pub(super) struct ScannedFile<'a> {
    pub(super) file: OwnFile,
    pub(super) facts: FileFacts,
    /// The offer that the file satisfies, if there is one.
    pub(super) offer: Option<&'a Offer>,
    /// The status of a backing file. It is missing if its state file was lost.
    pub(super) status: Option<LazyStatus>,
    /// Why the file is not wanted, if it is not.
    pub(super) reason: String,
}

impl ScannedFile<'_> {
    /// Marks the file as not wanted.
    pub(super) fn mark_unwanted(&mut self, reason: impl ToString) {
        (self.facts.is_wanted, self.reason) = (Some(false), reason.to_string());
    }

    pub(super) fn is_in_use(&self) -> bool {
        self.facts.is_open || self.facts.has_disks
    }

    /// Returns true for the backing file of an image that has never been opened.
    pub(super) fn is_empty(&self) -> bool {
        self.status
            .as_ref()
            .is_some_and(|status| status.state == LazyState::Offered)
    }

    pub(super) fn has_unused_data(&self) -> bool {
        self.file.usage > 0 && !self.is_empty() && !self.is_in_use()
    }

    /// Returns true for a complete, unused file that a `seed` rule asks for, or may ask for once the images are listed.
    pub(super) fn is_unused_seed(&self) -> bool {
        self.facts.is_complete && !self.is_in_use() && !self.is_evictable()
    }

    /// Returns true for a complete, unused file that no `seed` rule asks for. It can turn back into a link.
    pub(super) fn is_evictable(&self) -> bool {
        let is_lazy = self
            .offer
            .map_or(self.status.is_some(), |offer| offer.is_lazy);
        is_lazy && self.facts.is_complete && !self.is_in_use()
    }
}

/// Describes `files`. `catalog` is `None` until the edge has listed the images once.
pub(super) fn collect_cache_file_facts<'a>(
    nova: &Nova,
    lazy: &LazyImages,
    files: Vec<OwnFile>,
    catalog: Option<&'a Catalog>,
    disks: &Disks,
    no_links: Option<&str>,
) -> io::Result<Vec<ScannedFile<'a>>> {
    // A file that a lookup is just creating must not look as if its state was lost.
    lazy.wait_for_changes();
    let status = |file: &OwnFile| {
        if file.seeded_as.is_none() {
            lazy.status(file.name)
        } else {
            None
        }
    };
    let statuses = Vec::from_iter(files.iter().map(status));
    // Read the names after the statuses, so that an image that is just being offered does not look withdrawn.
    let offered: HashSet<_> = lazy.offered_image_names().into_iter().collect();

    let is_turned_off = nova.is_turned_off();
    let mut scanned = Vec::new();
    for (file, status) in files.into_iter().zip(statuses) {
        let is_seed = file.seeded_as.is_some();
        let state = status.as_ref().map(|status| status.state);
        let is_complete = is_seed || state == Some(LazyState::Complete);
        let offer = find_catalog_entry_for_file(catalog, &file, is_complete);
        let refusal = status.as_ref().and_then(|status| {
            let is_removed = !offered.contains(&file.name);
            status
                .reason
                .clone()
                .or(is_removed.then(|| "its file is being removed".to_owned()))
        });

        let mut found = ScannedFile {
            facts: FileFacts {
                is_wanted: catalog.map(|_| offer.is_ok()),
                attachment: file.relation_to_cache_entry(nova.base.entry(file.name.id)?),
                is_complete,
                is_open: !is_seed
                    && (lazy.is_in_use(file.name)
                        || disks.may_use_backing_file(&file.name.to_string())),
                has_disks: disks.may_use_image(file.name.id),
                suits_disks: offer.is_ok_and(|offer| disks.all_expect_offered_format(offer)),
                can_link: no_links.is_none() && status.is_some(),
                may_be_booting: no_links == Some(NO_UPSTREAM)
                    && state.is_some_and(|state| state != LazyState::Offered),
            },
            file,
            offer: offer.ok(),
            status,
            reason: offer.err().unwrap_or_default().to_owned(),
        };

        if let Some(refusal) = refusal
            && found.facts.is_wanted != Some(false)
        {
            found.mark_unwanted(refusal);
        }
        if found.facts.is_wanted == Some(true)
            && found.facts.attachment == Attachment::Absent
            && found.file.is_read_only()
        {
            found.mark_unwanted("its file has another owner now, and is made again");
        }
        // A plain file in use now belongs to Nova. The edge only has to delete its own name for it.
        if is_turned_off && found.facts.attachment == Attachment::File && found.facts.has_disks {
            found.facts.attachment = Attachment::Other;
            found.facts.is_wanted = None;
        }
        scanned.push(found);
    }
    Ok(scanned)
}

/// Returns the offer that a file satisfies, or why there is none. A complete file satisfies both modes.
fn find_catalog_entry_for_file<'a>(
    catalog: Option<&'a Catalog>,
    file: &OwnFile,
    is_complete: bool,
) -> Result<&'a Offer, &'static str> {
    let selected = catalog.and_then(|catalog| catalog.get(&file.name.id));
    let offer = selected
        .ok_or("it was deleted, or no rule selects it")?
        .offer
        .as_ref()
        .map_err(|reason| *reason)?;
    let format = file.format(offer).ok_or("the image has other data now")?;
    if format != offer.format {
        Err("force_raw_images asks for another format")
    } else if !offer.is_lazy && !is_complete {
        Err("it must be seeded instead")
    } else {
        Ok(offer)
    }
}
