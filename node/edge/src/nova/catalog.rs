//! Lists the upstream's images and applies `[[edge.nova.images]]` to them. It reads only records: no manifest and no
//! image data. A listing counts only as a whole, so that a failure in the middle withdraws nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use anyhow::{Context as _, bail};
use glimpse_config::{NovaMode, NovaRule, nova_settings::NovaSettings};
use glimpse_mount::layout::ImageName;
use glimpse_registry::image::ImageId;
use glimpse_text::pattern::matches_glob_pattern;
use http::Method;
use serde::Deserialize as _;
use serde_json::Value;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::{
    LOCALHOST, Nova, blocking,
    format::{self, QCOW2, RAW},
    settings::fallback_for_lazy_mode,
};
use crate::{caller::Caller, data::DataAttributes};

const PAGE_SIZE: usize = 200;
/// Maximum number of pages for one visibility. It also ends a listing that goes in circles.
const MAX_PAGES: usize = 1000;
const MAX_TITLE_CHARS: usize = 255;

/// The images that a `lazy` or `seed` rule matches.
pub(super) type Catalog = BTreeMap<ImageId, Selected>;

/// An image that a `lazy` or `seed` rule matches.
pub(super) struct Selected {
    /// The image's `name` attribute.
    pub(super) title: String,
    /// What the edge can offer, or why it leaves the image to Nova.
    pub(super) offer: Result<Offer, &'static str>,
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
}

/// The latest complete listing, and why the latest attempt failed if it did.
#[derive(Clone, Default)]
pub(super) struct Listing {
    pub(super) catalog: Option<Arc<Catalog>>,
    pub(super) failure: Option<String>,
    /// All attempts have failed for at least `edge.nova.poll_interval`.
    pub(super) keeps_failing: bool,
    /// Nova's settings rule out lazy images.
    pub(super) has_fallback: bool,
}

/// What the pages of one listing contain.
#[derive(Default)]
struct Records {
    /// The records that a `lazy` or `seed` rule matches, with that rule's mode.
    selected: BTreeMap<ImageId, (Value, NovaMode)>,
    /// The images that are named as a kernel or a ramdisk. Nova copies their entries, so these must not be links.
    copied: BTreeSet<ImageId>,
}

/// Reads Nova's settings and lists the upstream's images, every `edge.nova.poll_interval` and after an outage.
pub(super) async fn poll_upstream_image_list(nova: Arc<Nova>, listings: watch::Sender<Listing>) {
    let mut reachability = nova.plane.upstream.watch_reachability();
    let mut settings = NovaSettings::default();
    let mut failing_since: Option<Instant> = None;
    loop {
        if let Some(path) = nova.config.nova_config.clone() {
            // `glimpse doctor` reports files that cannot be read. The last known settings apply meanwhile.
            let read = blocking(move || NovaSettings::read(&path).map_err(io::Error::other));
            settings = read.await.unwrap_or(settings);
        }
        let before = listings.borrow().catalog.clone();
        let mut listed = list_images_matching_rules(&nova, &settings).await;
        // An upstream may treat an expired token as anonymous, and list fewer images. Confirm a loss with a new token.
        if let (Some(before), Ok(now)) = (&before, &listed)
            && nova.config.credentials.is_some()
            && before.keys().any(|id| !now.contains_key(id))
        {
            listed = list_images_with_new_token(&nova, &settings).await;
        }
        failing_since = listed
            .is_err()
            .then(|| failing_since.unwrap_or_else(Instant::now));
        listings.send_replace(Listing {
            keeps_failing: failing_since
                .is_some_and(|since| since.elapsed() >= nova.config.poll_interval),
            failure: listed.as_ref().err().map(ToString::to_string),
            catalog: listed.ok().map(Arc::new).or(before),
            has_fallback: fallback_for_lazy_mode(&settings, &nova.config).is_some(),
        });
        let _ = timeout(nova.config.poll_interval, reachability.changed()).await;
    }
}

async fn list_images_with_new_token(
    nova: &Nova,
    settings: &NovaSettings,
) -> anyhow::Result<Catalog> {
    let old = nova.account.get_or_renew_session(LOCALHOST, None).await?;
    nova.account
        .get_or_renew_session(LOCALHOST, Some(&old))
        .await?;
    list_images_matching_rules(nova, settings).await
}

/// Lists the images of every visibility that the rules select.
async fn list_images_matching_rules(
    nova: &Nova,
    settings: &NovaSettings,
) -> anyhow::Result<Catalog> {
    let default = [NovaRule::default()];
    let rules = match nova.config.images.as_slice() {
        [] => default.as_slice(),
        rules => rules,
    };

    let mut visibilities = BTreeSet::new();
    for rule in rules.iter().filter(|rule| rule.mode != NovaMode::Skip) {
        visibilities.extend(rule.visibility.clone());
    }
    let mut found = Records::default();
    for visibility in visibilities {
        list_images_with_visibility(nova, rules, &visibility, &mut found).await?;
    }
    for id in &settings.rescue_kernel_and_ramdisk {
        found.copied.extend(id.parse::<ImageId>().ok());
    }

    let fallback = fallback_for_lazy_mode(settings, &nova.config);
    let mut catalog = Catalog::new();
    for (id, (record, mode)) in found.selected {
        let is_lazy = mode == NovaMode::Lazy;
        let offer = match fallback.filter(|_| is_lazy) {
            Some(instead) if instead.mode == NovaMode::Skip => Err(instead.reason),
            Some(_) => check_nova_cache_eligibility(nova, id, &record, false),
            None => check_nova_cache_eligibility(
                nova,
                id,
                &record,
                is_lazy && !found.copied.contains(&id),
            ),
        };
        let title = text_field(&record, "name")
            .chars()
            .take(MAX_TITLE_CHARS)
            .collect();
        catalog.insert(id, Selected { title, offer });
    }
    Ok(catalog)
}

async fn list_images_with_visibility(
    nova: &Nova,
    rules: &[NovaRule],
    visibility: &str,
    found: &mut Records,
) -> anyhow::Result<()> {
    let plane = &nova.plane;
    let mut marker = String::new();
    for _ in 0..MAX_PAGES {
        let path = &format!("/v2/images?visibility={visibility}&limit={PAGE_SIZE}{marker}");
        let fetch = |caller: Arc<Caller>| async move {
            let request = || caller.build_authenticated_request(Method::GET, path);
            plane
                .upstream
                .get(request, plane.config.limits.page_bytes)
                .await
        };
        let page = nova.with_login(fetch).await?;
        let page: Value = serde_json::from_slice(&page).unwrap_or_default();
        let records = page["images"]
            .as_array()
            .context("the response is not a list of images")?;

        for record in records {
            let Ok(id) = text_field(record, "id").parse::<ImageId>() else {
                continue;
            };
            let rule = rules.iter().find(|rule| image_matches_rule(rule, record));
            if let Some(rule) = rule.filter(|rule| rule.mode != NovaMode::Skip) {
                found.selected.insert(id, (record.clone(), rule.mode));
            }
            for key in ["kernel_id", "ramdisk_id"] {
                found
                    .copied
                    .extend(text_field(record, key).parse::<ImageId>().ok());
            }
        }
        if found.selected.len() > plane.config.edge.max_images {
            bail!("the rules select more images than edge.max_images");
        }

        // Take only the marker from the link, so that the upstream cannot send the edge's token to another path.
        let Some(next) = page["next"].as_str() else {
            return Ok(());
        };
        let last = next
            .split(['?', '&'])
            .find_map(|pair| pair.strip_prefix("marker=")?.parse::<ImageId>().ok());
        marker = format!(
            "&marker={}",
            last.context("the link to the next page has no marker")?
        );
    }
    bail!("the list has more than {MAX_PAGES} pages")
}

fn text_field<'a>(record: &'a Value, key: &str) -> &'a str {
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
        && matches_glob_pattern(&rule.name, text_field(record, "name"))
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
    if text_field(record, "container_format") != "bare" {
        return Err("its container_format is not bare");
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
        .filter(|size| (1..=nova.plane.config.limits.image_size_cap).contains(size));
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
    })
}
