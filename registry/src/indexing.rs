//! Updates the bitmap indexes (see `postings`) when an image is created, changed or deleted.

use glimpse_model::{image::Image, query::TextColumn, status::Status};

use crate::{
    changes::Changes,
    postings::{Kind, PRESENT_BIT, Posting, image_sort_index_key, whole_seconds},
};

impl Changes {
    /// Removes an image's row from the bitmaps that no longer apply and adds it to the new ones.
    pub(crate) fn update_indexes(&mut self, before: Option<&Image>, after: Option<&Image>) {
        let Some(row) = after.or(before).map(|image| image.row) else {
            return;
        };
        for (image, other, is_in) in [(before, after, false), (after, before, true)] {
            let postings = image.map(|image| index_keys_not_in_other(image, other));
            for posting in postings.unwrap_or_default() {
                self.set_row_in_index_bitmap(&posting, row, is_in);
            }
        }
        for ((kind, before), (_, after)) in indexed_numeric_attributes(before)
            .into_iter()
            .zip(indexed_numeric_attributes(after))
        {
            if before != after {
                self.put_numeric_attribute(kind, row, after);
            }
        }
    }
}

/// Returns the keys (postings) of all index bitmaps that should contain the image, except those for its members.
pub(crate) fn all_image_index_keys(image: &Image) -> Vec<Posting> {
    let mut all = index_keys_not_in_other(image, None);
    for (kind, number) in indexed_numeric_attributes(Some(image)) {
        let ones = (0..=PRESENT_BIT).filter(|bit| number >> bit & 1 == 1);
        all.extend(ones.map(|bit| Posting::for_numeric_bit(kind, bit)));
    }
    all
}

/// Returns the keys of the index bitmaps that contain `image` but not `other`, excluding bit slices and members. Two
/// versions of an image share most values, so a key is built only for a value that differs.
fn index_keys_not_in_other(image: &Image, other: Option<&Image>) -> Vec<Posting> {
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

    let mut sort_key = |kind, is_same: Option<bool>| {
        if is_same != Some(true) {
            all.push(image_sort_index_key(kind, image));
        }
    };
    sort_key(
        Kind::Status,
        other.map(|other| other.status == image.status),
    );
    sort_key(Kind::Name, b.map(|b| b.name == a.name));
    sort_key(Kind::DiskFormat, b.map(|b| b.disk_format == a.disk_format));
    let same_container = b.map(|b| b.container_format == a.container_format);
    sort_key(Kind::ContainerFormat, same_container);
    sort_key(Kind::Size, other.map(|other| other.size == image.size));
    let same_time = other.map(|other| other.updated_at == image.updated_at);
    sort_key(Kind::UpdatedAt, same_time);

    let mut text_column = |column, value: fn(&Image) -> Option<&str>| {
        if let Some(text) = value(image)
            && other.and_then(value) != Some(text)
        {
            all.push(Posting::for_text_column(column, text));
        }
    };
    text_column(TextColumn::Checksum, |image| image.checksum.as_deref());
    text_column(TextColumn::OsHashAlgo, |image| {
        image.os_hash_algo.as_deref()
    });
    text_column(TextColumn::OsHashValue, |image| {
        image.os_hash_value.as_deref()
    });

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

/// Returns the image's numeric attributes that are indexed with one bitmap per bit. If a nullable attribute is not
/// null, bit [`PRESENT_BIT`] is set in its value.
pub(crate) fn indexed_numeric_attributes(image: Option<&Image>) -> [(Kind, u128); 5] {
    let min_disk = image.map_or(0, |image| image.attributes.min_disk);
    let min_ram = image.map_or(0, |image| image.attributes.min_ram);
    let updated_at = image.map_or(0, |image| whole_seconds(image.updated_at));
    let nullable = |number: fn(&Image) -> Option<u64>| {
        let number = image.and_then(number);
        number.map_or(0, |number| u128::from(number) | 1 << PRESENT_BIT)
    };
    [
        (Kind::SizeBits, nullable(|image| image.size)),
        (Kind::VirtualSizeBits, nullable(|image| image.virtual_size)),
        (Kind::MinDiskBits, min_disk.into()),
        (Kind::MinRamBits, min_ram.into()),
        (Kind::UpdatedAtBits, updated_at.into()),
    ]
}
