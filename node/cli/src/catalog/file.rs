//! Reads and validates a catalog file. A valid entry has every property that the image metadata standard SCS-0102
//! requires, apart from those that depend on the build.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use glimpse_base::text::messages::simplify_library_error_message;
use glimpse_protocol::checksum::Checksum;
use jiff::civil::Date;
use reqwest::Url;
use serde::Deserialize;

use crate::output::CommandError;

/// Stands for the image's file name in the address of a checksum file or a signature.
pub(super) const FILE_PLACEHOLDER: &str = "{file}";
const DEFAULT_KEEP: u32 = 3;
const DEFAULT_MIN_RAM_MIB: u32 = 512;
/// The fields of a record that `properties` must not set.
const RESERVED: &str = "id name owner visibility os_hidden protected tags disk_format container_format min_disk \
    min_ram image_build_date upstream_checksum";
/// The properties that take one of a few words.
const CHOICES: [(&str, &str); 2] = [
    (
        "os_purpose",
        "generic, minimal, k8snode, gpu, network, custom",
    ),
    (
        "replace_frequency",
        "yearly, quarterly, monthly, weekly, daily, critical_bug, never",
    ),
];

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct CatalogFile {
    other_clouds: Vec<String>,
    defaults: Settings,
    images: BTreeMap<String, Settings>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table of image settings")]
struct Settings {
    url: Option<String>,
    checksums: Option<String>,
    digest: Option<String>,
    signature: Option<String>,
    image_signature: Option<String>,
    keyring: Option<PathBuf>,
    os: Option<String>,
    login: Option<String>,
    disk_format: Option<String>,
    keep: Option<u32>,
    min_ram: Option<u32>,
    min_disk: Option<u32>,
    properties: toml::Table,
    per_build: BTreeSet<String>,
    other_projects: BTreeSet<String>,
}

pub(super) struct Catalog {
    /// Clouds in `clouds.yaml` that use the same images, but have a Keystone of their own.
    pub(super) other_clouds: Vec<String>,
    pub(super) entries: Vec<Entry>,
}

/// One upstream image to follow.
pub(super) struct Entry {
    pub(super) name: String,
    /// The image's address. Its folders and its file name may contain `*`.
    pub(super) url: Url,
    pub(super) checksums: Checksums,
    /// The address of the checksum file's detached signature. With only a keyring, that file must be signed inline.
    pub(super) signature: Option<String>,
    /// The address of the image file's detached signature.
    pub(super) image_signature: Option<String>,
    pub(super) keyring: Option<PathBuf>,
    pub(super) disk_format: String,
    pub(super) keep: u32,
    pub(super) min_ram: u32,
    pub(super) min_disk: u32,
    pub(super) properties: BTreeMap<String, String>,
    /// The names of the tags and properties that no other version inherits. They may contain `*`.
    pub(super) per_build: BTreeSet<String>,
    /// The IDs of the projects, apart from the login's, whose images count as versions.
    pub(super) other_projects: BTreeSet<String>,
}

/// Where the checksum of an image comes from.
pub(super) enum Checksums {
    /// The address of a checksum file.
    File(String),
    /// The `digest` in the catalog file.
    Pinned(Checksum),
}

impl Catalog {
    pub(super) fn load(path: &Path) -> Result<Self, CommandError> {
        let read = || -> Result<Self> {
            Self::parse(
                &glimpse_base::text::read(path)?,
                &std::path::absolute(path)?,
            )
        };
        read().map_err(|cause| CommandError::Usage(format!("{}: {cause:#}", path.display())))
    }

    fn parse(text: &str, path: &Path) -> Result<Self> {
        let file: CatalogFile = toml::from_str(text)
            .map_err(|error| anyhow!(simplify_library_error_message(&error.to_string())))?;
        ensure!(
            !file.images.is_empty(),
            "the file has no images; `glimpse catalog init` prints examples"
        );
        ensure!(
            file.defaults.digest.is_none(),
            "digest belongs to one image, and cannot be in [defaults]"
        );

        let mut entries = Vec::new();
        let mut generic = BTreeMap::new();
        for (name, settings) in file.images {
            let entry = Entry::new(&name, settings, file.defaults.clone(), path)
                .with_context(|| format!("image \"{name}\""))?;
            if let Some(query) = entry.same_generic_os_query()
                && let Some(other) = generic.insert(query, name.clone())
            {
                bail!(
                    "\"{other}\" and \"{name}\" have the same os and architecture; give one another os_purpose than generic"
                );
            }
            entries.push(entry);
        }
        Ok(Self {
            other_clouds: file.other_clouds,
            entries,
        })
    }
}

impl Settings {
    /// Takes the missing addresses and the keyring from `defaults`. An image with a digest has no checksum file.
    fn inherit_source(&mut self, defaults: &Self) {
        self.url = self.url.take().or(defaults.url.clone());
        self.image_signature = self
            .image_signature
            .take()
            .or(defaults.image_signature.clone());
        if self.digest.is_none() {
            self.checksums = self.checksums.take().or(defaults.checksums.clone());
            self.signature = self.signature.take().or(defaults.signature.clone());
        }
        if self.digest.is_none() || self.image_signature.is_some() {
            self.keyring = self.keyring.take().or(defaults.keyring.clone());
        }
    }

    /// Checks the keys that say how the image at `url` is verified.
    fn validate_source(&self, url: &Url) -> Result<Checksums> {
        for (key, address) in [
            ("signature", &self.signature),
            ("image_signature", &self.image_signature),
        ] {
            if let Some(address) = address {
                ensure!(self.keyring.is_some(), "{key} needs a keyring");
                parse_related_url(url, address).context(key)?;
            }
        }

        let Some(digest) = &self.digest else {
            let address = self
                .checksums
                .clone()
                .context("checksums is missing; without a checksum file, set digest")?;
            parse_related_url(url, &address).context("checksums")?;
            return Ok(Checksums::File(address));
        };
        let checksum = Checksum::parse(digest)
            .context("digest must be a SHA-256 or SHA-512 in hexadecimal")?;
        ensure!(
            self.checksums.is_none() && self.signature.is_none(),
            "digest cannot be combined with checksums or signature"
        );
        ensure!(
            self.keyring.is_none() || self.image_signature.is_some(),
            "with a digest, keyring needs image_signature"
        );
        ensure!(
            !url.path().contains('*'),
            "with a digest, url cannot contain *"
        );
        Ok(Checksums::Pinned(checksum))
    }
}

impl Entry {
    fn new(name: &str, mut own: Settings, defaults: Settings, path: &Path) -> Result<Self> {
        // An image's name has at most 255 characters, and old versions get a suffix.
        ensure!(
            (1..=240).contains(&name.chars().count()),
            "the name must have 1 to 240 characters"
        );

        own.inherit_source(&defaults);
        let url = own.url.as_deref().context("url is missing")?;
        let url = parse_http_url(None, url).context("url")?;
        let checksums = own.validate_source(&url)?;

        let keep = own.keep.or(defaults.keep).unwrap_or(DEFAULT_KEEP);
        let min_ram = own
            .min_ram
            .or(defaults.min_ram)
            .unwrap_or(DEFAULT_MIN_RAM_MIB);
        ensure!(
            keep > 0 && min_ram > 0,
            "keep and min_ram must be at least 1"
        );
        let os = own.os.or(defaults.os).unwrap_or_default();
        let (distro, version) = os
            .trim()
            .split_once(' ')
            .context("os must be like \"ubuntu 24.04\"")?;
        let login = own
            .login
            .or(defaults.login)
            .context("login is missing; it may be \"none\"")?;

        let derived = [
            ("os_distro", distro.to_lowercase()),
            ("os_version", version.trim().to_owned()),
            ("os_purpose", "generic".to_owned()),
            ("image_original_user", login),
            ("image_description", name.to_owned()),
            ("provided_until", "none".to_owned()),
            ("uuid_validity", format!("last-{keep}")),
        ];
        let mut properties = BTreeMap::from(derived.map(|(key, value)| (key.to_owned(), value)));
        for (key, value) in defaults.properties.into_iter().chain(own.properties) {
            let value = match value {
                toml::Value::String(text) => text,
                toml::Value::Integer(number) => number.to_string(),
                toml::Value::Boolean(flag) => flag.to_string(),
                toml::Value::Datetime(date) => date.to_string(),
                toml::Value::Float(_) | toml::Value::Array(_) | toml::Value::Table(_) => {
                    bail!("properties.{key} must be text in quotes")
                }
            };
            properties.insert(key, value);
        }
        validate_catalog_image_properties(&properties)?;
        Ok(Self {
            name: name.to_owned(),
            checksums,
            signature: own.signature,
            image_signature: own.image_signature,
            url,
            keyring: own
                .keyring
                .map(|keyring| path.parent().unwrap_or(path).join(keyring)),
            disk_format: own
                .disk_format
                .or(defaults.disk_format)
                .unwrap_or_else(|| "qcow2".to_owned()),
            keep,
            min_ram,
            min_disk: own.min_disk.or(defaults.min_disk).unwrap_or(1),
            properties,
            per_build: defaults
                .per_build
                .into_iter()
                .chain(own.per_build)
                .collect(),
            other_projects: &defaults.other_projects | &own.other_projects,
        })
    }

    /// For a generic image, returns the list query that SCS-0102 allows only one visible public image to match.
    pub(super) fn same_generic_os_query(&self) -> Option<String> {
        let mut query = form_urlencoded::Serializer::new(String::new());
        for key in ["os_distro", "os_version", "architecture", "os_purpose"] {
            query.append_pair(key, self.properties.get(key)?);
        }
        (self.properties.get("os_purpose")? == "generic").then(|| query.finish())
    }
}

/// Parses the address of a file that belongs to the image at `image`.
pub(super) fn parse_related_url(image: &Url, address: &str) -> Result<Url> {
    let name = image.path().rsplit('/').next().unwrap_or_default();
    parse_http_url(Some(image), &address.replace(FILE_PLACEHOLDER, name))
}

fn parse_http_url(base: Option<&Url>, text: &str) -> Result<Url> {
    let url = Url::options().base_url(base).parse(text).ok();
    url.filter(|url| matches!(url.scheme(), "http" | "https"))
        .context("not an http or https address")
}

fn validate_catalog_image_properties(properties: &BTreeMap<String, String>) -> Result<()> {
    for (key, value) in properties {
        let is_reserved = RESERVED.split(' ').any(|name| name == key)
            || key.starts_with("glimpse_catalog")
            || key.starts_with("os_glance");
        ensure!(!is_reserved, "properties cannot set {key}");
        ensure!(!value.is_empty(), "the property {key} is empty");
    }
    let get = |key: &str| {
        let value = properties.get(key).map(String::as_str);
        value.with_context(|| format!("properties.{key} is missing"))
    };
    get("architecture")?;
    get("hw_disk_bus")?;
    for (key, choices) in CHOICES {
        let value = get(key)?;
        ensure!(
            choices.split(", ").any(|choice| choice == value),
            "properties.{key} must be one of {choices}"
        );
    }
    let is_end = |value: &str| matches!(value, "none" | "notice") || parse_date(value).is_some();
    ensure!(
        is_end(get("provided_until")?),
        "properties.provided_until must be YYYY-MM-DD, none or notice"
    );
    let validity = get("uuid_validity")?;
    ensure!(
        is_end(validity) || validity == "forever" || parse_last_n_count(validity).is_some(),
        "properties.uuid_validity must be last-N, YYYY-MM-DD, none, notice or forever"
    );
    Ok(())
}

/// Parses exactly `YYYY-MM-DD`.
pub(super) fn parse_date(text: &str) -> Option<Date> {
    if text.len() == 10 {
        text.parse().ok()
    } else {
        None
    }
}

/// Returns the N of `last-N`.
pub(super) fn parse_last_n_count(validity: &str) -> Option<u32> {
    validity.strip_prefix("last-")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::examples::EXAMPLES;

    #[test]
    fn packaged_examples_form_a_valid_catalog() {
        let text = EXAMPLES.map(|(_, entry)| entry).concat();
        let catalog = Catalog::parse(&text, Path::new("/catalog.toml")).unwrap();
        assert_eq!(catalog.entries.len(), EXAMPLES.len());
        assert!(!text.contains("http://"));
    }
}
