//! A kind of internal record: the prefix of its keys, the type of its values, and its lifetime.
//!
//! A crate declares its kinds in one [`record_kinds!`](crate::record_kinds) table. From the tables, the reaper removes
//! the records whose lifetime has ended, `glimpse clock reset` redates those from the future, and `glimpse doctor`
//! reports those that cannot be decoded.

use std::{fmt::Display, time::Duration};

use glimpse_base::{Finding, ImageId, Timestamp};
use glimpse_config::Config;
use glimpse_registry::{Registry, Result, View, note::Note};
use serde::{Serialize, de::DeserializeOwned};

/// Declares a constant [`Kind`] for each entry, and lists them all in `KINDS`. An entry has the form
/// `NAME: Type = prefix, lifetime;`. Calls of the methods `dated` and `plain_text` may follow the lifetime.
#[macro_export]
macro_rules! record_kinds {
    ($(
        $(#[$doc:meta])*
        $visibility:vis $name:ident: $value:ty = $prefix:expr, $lifetime:expr $(, $option:ident($($argument:expr)?))*;
    )*) => {
        $(
            $(#[$doc])*
            $visibility const $name: $crate::records::kind::Kind<$value> =
                $crate::records::kind::Kind::<$value>::new($prefix, $lifetime)$(.$option($($argument)?))*;
        )*

        /// All kinds of internal record that this crate declares.
        pub const KINDS: &[&dyn $crate::records::kind::AnyKind] = &[$(&$name),*];
    };
}

/// How many records of a kind are read at a time.
const PAGE: usize = 256;

/// When the reaper removes a record. Its owner may remove it earlier.
#[derive(Clone, Copy)]
pub enum Lifetime {
    /// Never.
    Forever,
    /// Once the image is deleted whose ID follows the prefix.
    WhileImageExists,
    /// Once that image has no data.
    WhileImageHasData,
    /// At the record's time, which is at most this period away. If the period is zero, all records are removed.
    UntilItsTime(fn(&Config) -> Duration),
    /// Once this period has passed since the record's time. If the period is zero, all records are removed.
    AfterItsTime(fn(&Config) -> Duration),
}

impl Lifetime {
    /// Returns the period, if the lifetime depends on the record's time.
    pub fn period(self, config: &Config) -> Option<Duration> {
        match self {
            Self::UntilItsTime(period) | Self::AfterItsTime(period) => Some(period(config)),
            Self::Forever | Self::WhileImageExists | Self::WhileImageHasData => None,
        }
    }

    /// Returns true if the lifetime depends on an image, and has ended for the image `id`.
    fn has_ended_for(self, registry: &Registry, id: ImageId) -> Result<bool> {
        Ok(match self {
            Self::WhileImageExists => registry.image_local(id)?.is_none(),
            Self::WhileImageHasData => {
                let image = registry.image_local(id)?;
                image.is_none_or(|image| image.locations.is_empty())
            }
            Self::Forever | Self::UntilItsTime(_) | Self::AfterItsTime(_) => false,
        })
    }
}

/// The internal records under one prefix, whose values are a `T`. A prefix without a final slash names a single record.
pub struct Kind<T> {
    prefix: &'static str,
    lifetime: Lifetime,
    time: Option<fn(&mut T) -> &mut Timestamp>,
    is_json: bool,
}

impl<T> Kind<T> {
    /// Describes records that are stored as JSON.
    pub const fn new(prefix: &'static str, lifetime: Lifetime) -> Self {
        Self {
            prefix,
            lifetime,
            time: None,
            is_json: true,
        }
    }

    /// Says where a record has its time. A lifetime with a period needs this, and so does `glimpse clock reset`.
    pub const fn dated(mut self, time: fn(&mut T) -> &mut Timestamp) -> Self {
        self.time = Some(time);
        self
    }

    /// Says that the values are not JSON. Their owner reads and writes them as text.
    pub const fn plain_text(mut self) -> Self {
        self.is_json = false;
        self
    }

    /// Returns the prefix of the keys, or the key of a single record.
    pub const fn prefix(&self) -> &'static str {
        self.prefix
    }

    /// Names the record whose key ends in `name`.
    pub fn note(&self, name: impl Display) -> Note<T> {
        Note::new(format!("{}{name}", self.prefix))
    }

    /// Names the single record.
    pub fn single(&self) -> Note<T> {
        Note::new(self.prefix)
    }
}

impl<T: DeserializeOwned> Kind<T> {
    /// Returns the records that are named after an image. Skips those that are not a `T`.
    pub fn by_image(&self, view: &View) -> Result<Vec<(ImageId, T)>> {
        let found = Note::<T>::all_under(view, self.prefix)?.into_iter();
        let parsed = found.filter_map(|(id, value)| Some((id.parse().ok()?, value)));
        Ok(parsed.collect())
    }
}

/// Sets a record to the current time, unless its time is less than `interval` ago.
pub async fn renew_time(
    registry: &Registry,
    note: Note<Timestamp>,
    interval: Duration,
) -> Result<()> {
    let now = registry.shared_clock();
    let recorded = note.get(&registry.read_local())?;
    if recorded.is_some_and(|time| now.since(time) < interval) {
        return Ok(());
    }

    note.put(registry, &now).await
}

/// A [`Kind`] without its type, so that a table can list it.
pub trait AnyKind: Sync {
    /// Returns the prefix of the keys.
    fn prefix(&self) -> &'static str;
    /// Returns when a record is removed.
    fn lifetime(&self) -> Lifetime;
    /// Returns true if the records have a time.
    fn is_dated(&self) -> bool;
    /// Returns true if `value` has the kind's type.
    fn can_decode(&self, value: &str) -> bool;
    /// Returns the time in `value`, if it has one.
    fn time(&self, value: &str) -> Option<Timestamp>;
    /// Returns `value` with another time, if it has one.
    fn with_time(&self, value: &str, time: Timestamp) -> Option<String>;
}

impl<T: Serialize + DeserializeOwned> AnyKind for Kind<T> {
    fn prefix(&self) -> &'static str {
        self.prefix
    }

    fn lifetime(&self) -> Lifetime {
        self.lifetime
    }

    fn is_dated(&self) -> bool {
        self.time.is_some()
    }

    fn can_decode(&self, value: &str) -> bool {
        !self.is_json || serde_json::from_str::<T>(value).is_ok()
    }

    fn time(&self, value: &str) -> Option<Timestamp> {
        Some(*self.time?(&mut serde_json::from_str(value).ok()?))
    }

    fn with_time(&self, value: &str, time: Timestamp) -> Option<String> {
        let mut record: T = serde_json::from_str(value).ok()?;
        *self.time?(&mut record) = time;
        serde_json::to_string(&record).ok()
    }
}

/// Iterates over a kind's records from the name `from` on. A name is the part of a key after the prefix.
fn records<'a>(
    view: &'a View,
    kind: &dyn AnyKind,
    from: &str,
) -> Result<impl Iterator<Item = Result<(String, String)>> + use<'a>> {
    let is_single = !kind.prefix().ends_with('/');
    let found = view.notes(kind.prefix(), from)?.map(|record| Ok(record?));
    // The key of a single record may be the start of other keys.
    Ok(found.take_while(
        move |record| !matches!(record, Ok((name, _)) if is_single && !name.is_empty()),
    ))
}

/// Returns the ID with which the name of a record begins, if it belongs to an image.
fn image_of(name: &str) -> Option<ImageId> {
    name.split('/').next()?.parse().ok()
}

/// Examines one page of a kind's records from the name `from` on, and removes those whose lifetime has ended. Returns
/// the name at which the next page begins, if there is one.
pub async fn sweep(
    registry: &Registry,
    config: &Config,
    kind: &dyn AnyKind,
    from: &str,
) -> Result<Option<String>> {
    let mut page: Vec<_> = records(&registry.read_local(), kind, from)?
        .take(PAGE + 1)
        .collect::<Result<_>>()?;
    let next = page.split_off(page.len().min(PAGE)).pop();

    let lifetime = kind.lifetime();
    for (name, value) in page {
        let has_ended = if let Some(period) = lifetime.period(config) {
            let mut end = kind.time(&value);
            if matches!(lifetime, Lifetime::AfterItsTime(_)) {
                end = end.map(|start| start.plus(period));
            }
            // A record that cannot be decoded has no end, so it goes on protecting its image's data.
            period.is_zero() || end.is_some_and(|end| end <= registry.expiry_clock(period))
        } else if let Some(image) = image_of(&name) {
            lifetime.has_ended_for(registry, image)?
        } else {
            false
        };

        // The condition spares a record that has been renewed since the page was read.
        if has_ended {
            let key = format!("{}{name}", kind.prefix());
            registry.replace_note(&key, Some(&value), None).await?;
        }
    }
    Ok(next.map(|(name, _)| name))
}

/// Removes the records that have ended with an image or its data. The next sweep may come after the image has new data.
pub async fn sweep_image(
    registry: &Registry,
    kinds: &[&dyn AnyKind],
    image: ImageId,
) -> Result<()> {
    for kind in kinds {
        let key = format!("{}{image}", kind.prefix());
        if kind.lifetime().has_ended_for(registry, image)? && registry.has_note(&key)? {
            registry.put_note(&key, None).await?;
        }
    }
    Ok(())
}

/// Gives each record that was written while the registry's time was in the future the time that it would get now. It
/// would otherwise last until then.
pub async fn redate(registry: &Registry, config: &Config, kind: &dyn AnyKind) -> Result<()> {
    if !kind.is_dated() {
        return Ok(());
    }
    let view = registry.read().await?;
    let mut latest = registry.shared_clock();
    if let Lifetime::UntilItsTime(period) = kind.lifetime() {
        latest = latest.plus(period(config));
    }

    let mut changes = Vec::new();
    for record in records(&view, kind, "")? {
        let (name, value) = record?;
        if kind.time(&value) > Some(latest)
            && let Some(redated) = kind.with_time(&value, latest)
        {
            changes.push((format!("{}{name}", kind.prefix()), value, redated));
        }
    }
    drop(view);

    for (key, value, redated) in changes {
        registry
            .replace_note(&key, Some(&value), Some(&redated))
            .await?;
    }
    Ok(())
}

/// Reports up to one page of records that cannot be decoded. This blocks while it reads all records.
pub fn find_undecodable(view: &View, kinds: &[&dyn AnyKind]) -> Result<Vec<Finding>> {
    let remedy = "upgrade this node if a later release wrote the record. If it is a hold that no guest needs, run \
        `glimpse hold end IMAGE`";
    let mut found = Vec::new();
    for kind in kinds {
        for record in records(view, *kind, "")? {
            let (name, value) = record?;
            if found.len() == PAGE || kind.can_decode(&value) {
                continue;
            }

            // Show neither the value nor the whole key, because both can contain a secret.
            let message = format!(
                "an internal record under {} cannot be decoded",
                kind.prefix()
            );
            let finding = match image_of(&name) {
                Some(image) => Finding::for_image(image, message, remedy),
                None => Finding::new("the registry", message, remedy),
            };
            found.push(finding.with_code("undecodable_record"));
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests;
