//! Applies `[[edge.nova.images]]` to the upstream's records.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
};

use glimpse_base::ImageId;
use glimpse_config::{NovaMode, NovaRule, nova_settings::NovaSettings};
use glimpse_edge::data::DataAttributes;
use glimpse_protocol::{access::RESTRICTED, encryption::Encryption};
use imbl::OrdMap;
use serde::Deserialize as _;
use serde_json::Value;
use wildmatch::WildMatch;

use super::{
    Nova,
    access::NOT_CLOSED,
    entry_index::EntryIndex,
    format::{self, QCOW2, RAW},
    settings::Obstacles,
};
use crate::mount::layout::ImageName;

/// The catalog holds this many times `edge.max_images`, which limits the images that the edge has fetched from.
const CATALOG_SIZE_FACTOR: usize = 16;
const MAX_TEXT_CHARS: usize = 255;
const ALL_VISIBILITIES: [&str; 4] = ["public", "community", "shared", "private"];
const COPIED: &str = "Nova copies kernels and ramdisks, so they cannot be lazy";

/// The images that a `lazy` or `seed` rule matches. This is a persistent map: a modified clone shares its unchanged
/// entries with the original, so cloning and comparing are cheap however many images there are.
pub(super) type Catalog = OrdMap<ImageId, Selected>;

/// An image that a `lazy` or `seed` rule matches.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Selected {
    /// The image's `name` attribute.
    pub(super) title: String,
    /// What the edge can offer, or why it leaves the image to Nova.
    pub(super) offer: Result<Offer, &'static str>,
    pub(super) rank: Rank,
    owner: String,
}

impl Selected {
    /// Returns the offer if it is lazy, and its backing file has this name.
    pub(super) fn lazy_offer(&self, name: ImageName) -> Option<&Offer> {
        let offer = self.offer.as_ref().ok();
        offer.filter(|offer| offer.is_lazy && offer.backing_file_name() == name)
    }
}

/// Orders images by how useful their offers are. Beyond a limit, the edge keeps the greatest.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    is_eligible: bool,
    is_seeded: bool,
    pub(super) is_public: bool,
    created_at: String,
}

/// An image that the edge can put into Nova's cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Offer {
    pub(super) name: ImageName,
    pub(super) size: u64,
    pub(super) disk_format: String,
    /// QEMU's name for the format of the image's data.
    pub(super) source_format: &'static str,
    /// QEMU's name for the format that Nova would give the file.
    pub(super) format: &'static str,
    pub(super) is_lazy: bool,
    pub(super) is_public: bool,
}

/// Builds a catalog from records.
pub(super) struct Selection {
    /// A change copies the catalog if it has been published.
    pub(super) catalog: Arc<Catalog>,
    pub(super) entries: EntryIndex,
    pub(super) is_truncated: bool,
    pub(super) obstacles: Obstacles,
    rules: Vec<NovaRule>,
    /// The images that are named as a kernel or a ramdisk. Nova copies their entries, so these must not be links.
    /// An image that is not public speaks only for its owner's images, so that no tenant can slow down the others.
    copied: BTreeSet<(ImageId, Option<String>)>,
}

impl Selection {
    /// `is_image_host` says whether the login can read every image, which matters only if there are no rules.
    pub(super) fn new(nova: &Nova, settings: &NovaSettings, is_image_host: bool) -> Self {
        let rescue = settings.rescue_kernel_and_ramdisk.iter();
        Self {
            catalog: Arc::default(),
            entries: EntryIndex::default(),
            is_truncated: false,
            obstacles: Obstacles::new(settings, nova),
            rules: match nova.config.images.as_slice() {
                [] if is_image_host => vec![NovaRule {
                    visibility: ALL_VISIBILITIES.map(str::to_owned).to_vec(),
                    ..NovaRule::default()
                }],
                [] => vec![NovaRule::default()],
                rules => rules.to_vec(),
            },
            copied: rescue
                .filter_map(|id| Some((id.parse::<ImageId>().ok()?, None)))
                .collect(),
        }
    }

    /// Returns the visibilities that the rules select.
    pub(super) fn visibilities(&self) -> BTreeSet<String> {
        let rules = self.rules.iter().filter(|rule| rule.mode != NovaMode::Skip);
        rules.flat_map(|rule| rule.visibility.clone()).collect()
    }

    /// Adds, replaces or removes the record's image. Returns true if that was a change.
    pub(super) fn add(&mut self, nova: &Nova, record: &Value) -> bool {
        let owner =
            (text_field(record, "visibility") != "public").then(|| text_field(record, "owner"));
        for key in ["kernel_id", "ramdisk_id"] {
            if let Ok(id) = text_field(record, key).parse::<ImageId>()
                && self.copied.insert((id, owner.map(str::to_owned)))
                && let Some(selected) = Arc::make_mut(&mut self.catalog).get_mut(&id)
                && owner.is_none_or(|owner| owner == selected.owner)
                && selected.offer.as_ref().is_ok_and(|offer| offer.is_lazy)
            {
                selected.offer = Err(COPIED);
            }
        }

        let Ok(id) = text_field(record, "id").parse::<ImageId>() else {
            return false;
        };
        let selected = self.select(nova, id, record);
        if self.catalog.get(&id) == selected.as_ref() {
            return false;
        }
        if let Some(selected) = selected {
            Arc::make_mut(&mut self.catalog).insert(id, selected);
            self.entries.insert(id);
        } else {
            self.remove(id);
        }
        true
    }

    fn remove(&mut self, id: ImageId) {
        Arc::make_mut(&mut self.catalog).remove(&id);
        self.entries.remove(id);
    }

    fn select(&self, nova: &Nova, id: ImageId, record: &Value) -> Option<Selected> {
        let mode = self
            .rules
            .iter()
            .find(|rule| image_matches_rule(rule, record))?
            .mode;
        let owner = text_field(record, "owner").to_owned();
        let is_copied =
            self.copied.contains(&(id, None)) || self.copied.contains(&(id, Some(owner.clone())));
        // Nova clones only raw data from Ceph. It downloads any other image into its cache, so a seed still helps.
        let is_cloneable = format::qemu_format(text_field(record, "disk_format")) == Some(RAW);
        let obstacle = match mode {
            NovaMode::Lazy => self.obstacles.lazy.or(is_copied.then_some(COPIED)),
            NovaMode::Seed => {
                if is_cloneable {
                    self.obstacles.seed
                } else {
                    None
                }
            }
            NovaMode::Skip => return None,
        };
        let offer = match self.obstacles.any.or(obstacle) {
            Some(reason) => Err(reason),
            None => check_nova_cache_eligibility(nova, id, record, mode == NovaMode::Lazy),
        };

        let text =
            |key: &str| String::from_iter(text_field(record, key).chars().take(MAX_TEXT_CHARS));
        Some(Selected {
            title: text("name"),
            owner,
            rank: Rank {
                is_eligible: offer.is_ok(),
                is_seeded: mode == NovaMode::Seed,
                is_public: text_field(record, "visibility") == "public",
                created_at: text("created_at"),
            },
            offer,
        })
    }

    /// Drops the least useful images beyond the limit. The `local` ones, which have files on this host, go last.
    pub(super) fn truncate(&mut self, nova: &Nova, local: &BTreeSet<ImageId>) {
        let limit = nova
            .plane
            .config
            .edge
            .max_images
            .saturating_mul(CATALOG_SIZE_FACTOR);
        if self.catalog.len() <= limit {
            return;
        }
        let mut ranked = Vec::from_iter(self.catalog.iter());
        ranked.sort_by_key(|&(id, selected)| Reverse((local.contains(id), &selected.rank)));
        let dropped = Vec::from_iter(ranked.into_iter().skip(limit).map(|(id, _)| *id));
        for id in dropped {
            self.remove(id);
        }
        self.is_truncated = true;
    }
}

pub(super) fn text_field<'a>(record: &'a Value, key: &str) -> &'a str {
    record[key].as_str().unwrap_or_default()
}

fn image_matches_rule(rule: &NovaRule, record: &Value) -> bool {
    let tags = || record["tags"].as_array().into_iter().flatten();
    let allows_signed = rule.signed || rule.mode == NovaMode::Skip;
    rule.visibility
        .iter()
        .any(|visibility| visibility == text_field(record, "visibility"))
        && (allows_signed || record["img_signature"].is_null())
        && rule
            .tags
            .iter()
            .all(|wanted| tags().any(|tag| tag == wanted))
        && rule
            .properties
            .iter()
            .all(|(key, value)| record[key] == *value)
        && WildMatch::new(&rule.name).matches(text_field(record, "name"))
}

fn check_nova_cache_eligibility(
    nova: &Nova,
    id: ImageId,
    record: &Value,
    is_lazy: bool,
) -> Result<Offer, &'static str> {
    if text_field(record, "status") != "active" {
        return Err("it is not active");
    }
    if record.as_object().and_then(Encryption::of_json).is_some() {
        return Err("it is encrypted");
    }
    if text_field(record, "container_format") != "bare" {
        return Err("its container_format is not bare");
    }
    if record[RESTRICTED] == true {
        return Err("the policy download_image may deny it to users who can boot it");
    }
    if text_field(record, "visibility") != "public" && nova.is_exposed.load(Ordering::Relaxed) {
        return Err(NOT_CLOSED);
    }

    let disk_format = text_field(record, "disk_format");
    let source_format =
        format::qemu_format(disk_format).ok_or("the edge does not support its disk_format")?;
    let format = if nova.config.force_raw_images {
        RAW
    } else {
        source_format
    };
    if is_lazy && ![RAW, QCOW2].contains(&disk_format) {
        return Err("only raw and qcow2 images can be lazy");
    }

    let size = record["size"]
        .as_u64()
        .filter(|size| (1..=nova.plane.config.limits.max_image_size()).contains(size));
    let size = size.ok_or("its size is unknown, 0, or above limits.image_size_cap")?;
    let attributes = DataAttributes::deserialize(record).ok();
    let tag = attributes
        .and_then(|attributes| attributes.identity_hash_if_checksummed(id))
        .ok_or("it has no hash")?;

    Ok(Offer {
        name: ImageName::new(id, &tag),
        size,
        disk_format: disk_format.to_owned(),
        source_format,
        format,
        is_lazy,
        is_public: text_field(record, "visibility") == "public",
    })
}
