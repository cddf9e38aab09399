//! Updates the bitmap indexes (see `postings`) when an image is created, changed or deleted.

use crate::{
    changes::Changes,
    image::Image,
    postings::{Kind, PRESENT_BIT, Posting, seconds, sort_posting},
    query::TextColumn,
    status::Status,
};

impl Changes {
    /// Removes an image's row from the bitmaps that no longer apply and adds it to the new ones.
    pub(crate) fn update_indexes(&mut self, before: Option<&Image>, after: Option<&Image>) {
        let Some(row) = after.or(before).map(|image| image.row) else {
            return;
        };
        for (image, other, is_in) in [(before, after, false), (after, before, true)] {
            let postings = image.map(|image| postings(image, other));
            for posting in postings.unwrap_or_default() {
                self.update_posting(&posting, row, is_in);
            }
        }
        for ((kind, before), (_, after)) in numbers(before).into_iter().zip(numbers(after)) {
            if before != after {
                self.put_number(kind, row, after);
            }
        }
    }
}

/// Returns all postings of an image except those for its members.
pub(crate) fn all_postings(image: &Image) -> Vec<Posting> {
    let mut all = postings(image, None);
    for (kind, number) in numbers(Some(image)) {
        let ones = (0..=PRESENT_BIT).filter(|bit| number >> bit & 1 == 1);
        all.extend(ones.map(|bit| Posting::bit(kind, bit)));
    }
    all
}

/// Returns the postings that `image` has and `other` lacks, excluding bit slices and members. Consecutive versions of
/// an image share most values, so those are only compared and no postings are built for them.
fn postings(image: &Image, other: Option<&Image>) -> Vec<Posting> {
    let a = &image.attributes;
    let b = other.map(|other| &other.attributes);
    let listed = |image: &Image| !matches!(image.status, Status::Killed | Status::PendingDelete);
    let mut all = Vec::new();
    if listed(image) && !other.is_some_and(listed) {
        all.push(Posting::from_kind(Kind::All));
    }
    if b.is_none_or(|b| b.owner != a.owner) {
        all.push(Posting::owner(a.owner.as_deref()));
    }
    if b.is_none_or(|b| b.visibility != a.visibility) {
        all.push(Posting::visibility(a.visibility));
    }
    if a.os_hidden && !b.is_some_and(|b| b.os_hidden) {
        all.push(Posting::from_kind(Kind::Hidden));
    }
    if a.protected && !b.is_some_and(|b| b.protected) {
        all.push(Posting::from_kind(Kind::Protected));
    }
    for (kind, differs) in [
        (
            Kind::Status,
            other.is_none_or(|other| other.status != image.status),
        ),
        (Kind::Name, b.is_none_or(|b| b.name != a.name)),
        (
            Kind::DiskFormat,
            b.is_none_or(|b| b.disk_format != a.disk_format),
        ),
        (
            Kind::ContainerFormat,
            b.is_none_or(|b| b.container_format != a.container_format),
        ),
        (
            Kind::Size,
            other.is_none_or(|other| other.size != image.size),
        ),
        (
            Kind::UpdatedAt,
            other.is_none_or(|other| other.updated_at != image.updated_at),
        ),
    ] {
        if differs {
            all.push(sort_posting(kind, image));
        }
    }
    for (column, value, before) in [
        (
            TextColumn::Checksum,
            &image.checksum,
            other.map(|other| &other.checksum),
        ),
        (
            TextColumn::OsHashAlgo,
            &image.os_hash_algo,
            other.map(|other| &other.os_hash_algo),
        ),
        (
            TextColumn::OsHashValue,
            &image.os_hash_value,
            other.map(|other| &other.os_hash_value),
        ),
    ] {
        if let Some(text) = value
            && before != Some(value)
        {
            all.push(Posting::text(column, text));
        }
    }
    let tags = a
        .tags
        .iter()
        .filter(|tag| b.is_none_or(|b| !b.tags.contains(*tag)));
    all.extend(tags.map(|tag| Posting::tag(tag)));
    for (name, value) in &a.properties {
        if let Some(text) = value
            && b.is_none_or(|b| b.properties.get(name) != Some(value))
        {
            all.push(Posting::property(name, text));
        }
    }
    all
}

/// Returns the image's numbers that are indexed as bit slices. Bit [`PRESENT_BIT`] is set for a nullable number that is not
/// null.
pub(crate) fn numbers(image: Option<&Image>) -> [(Kind, u128); 5] {
    let always = |number: fn(&Image) -> u64| image.map_or(0, |image| number(image).into());
    let nullable = |number: fn(&Image) -> Option<u64>| {
        let number = image.and_then(number);
        number.map_or(0, |number| u128::from(number) | 1 << PRESENT_BIT)
    };
    [
        (Kind::SizeBits, nullable(|image| image.size)),
        (Kind::VirtualSizeBits, nullable(|image| image.virtual_size)),
        (
            Kind::MinDiskBits,
            always(|image| image.attributes.min_disk.into()),
        ),
        (
            Kind::MinRamBits,
            always(|image| image.attributes.min_ram.into()),
        ),
        (
            Kind::UpdatedAtBits,
            always(|image| seconds(image.updated_at)),
        ),
    ]
}
