//! The parsed query parameters of an image listing (`GET /v2/images`).

use std::sync::Arc;

use glimpse_base::{ImageId, Timestamp};

use crate::{
    image::{Image, MemberStatus, Visibility},
    status::Status,
};

/// The caller's visibility scope. It determines which images exist for the caller, before any policy is checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// An administrator, who sees every project's images.
    Admin {
        /// The administrator's own project, whose community images appear in the default listing.
        project: Option<String>,
    },
    /// A project, which sees its own images, public images, images shared with it and images without an owner. It also
    /// sees community images on request.
    Project(String),
    /// An anonymous caller, who sees public images and images without an owner, and community images on request.
    Anonymous,
}

/// The `visibility=` parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VisibilityFilter {
    /// The parameter is absent: all visible images except other projects' community images.
    Default,
    /// `all`: every image that the scope can see, including community images.
    All,
    /// Only images with this visibility.
    Only(Visibility),
}

/// The `member_status=` parameter, which selects among the images that other projects share with the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberFilter {
    /// `all`: any member status.
    All,
    /// Only images for which the caller has this member status. The default is `accepted`.
    Only(MemberStatus),
}

/// The text columns that a listing can filter on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum TextColumn {
    /// The image's name (`name`).
    Name,
    /// The project that owns the image (`owner`).
    Owner,
    /// The image's disk format (`disk_format`).
    DiskFormat,
    /// The image's container format (`container_format`).
    ContainerFormat,
    /// The MD5 of the image's data (`checksum`).
    Checksum,
    /// The algorithm of the image's secure hash (`os_hash_algo`).
    OsHashAlgo,
    /// The secure hash of the image's data (`os_hash_value`).
    OsHashValue,
}

/// The numeric columns that a listing can filter on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum NumberColumn {
    /// The size of the image's data in bytes (`size`).
    Size,
    /// The size of the virtual disk in bytes (`virtual_size`).
    VirtualSize,
    /// The disk space needed to boot the image, in GB (`min_disk`).
    MinDisk,
    /// The memory needed to boot the image, in MB (`min_ram`).
    MinRam,
}

/// The time columns that a listing can filter on. They are compared in whole seconds, as they are displayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum TimeColumn {
    /// When the image was created (`created_at`).
    CreatedAt,
    /// When the image was last changed (`updated_at`).
    UpdatedAt,
}

/// A comparison operator in a time filter, such as `gt:`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    /// Later than the given time (`gt:`).
    Gt,
    /// At or after the given time (`gte:`).
    Gte,
    /// Earlier than the given time (`lt:`).
    Lt,
    /// At or before the given time (`lte:`).
    Lte,
    /// `eq:`, or no operator.
    Eq,
    /// Different from the given time (`neq:`).
    Neq,
}

/// One condition of a listing. An image must satisfy all of a query's conditions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Filter {
    /// The column equals one of these values, as with `name=` or the `in:` operator.
    Text(TextColumn, Vec<String>),
    /// The number is between the two bounds, inclusive. Null never matches.
    Number(NumberColumn, u64, u64),
    /// The column, in whole seconds, satisfies the comparison with this time.
    Time(TimeColumn, Comparison, Timestamp),
    /// The image has one of these ids.
    Id(Vec<ImageId>),
    /// The image has one of these statuses.
    Status(Vec<Status>),
    /// The image's `protected` flag has this value.
    Protected(bool),
    /// The image has this tag.
    Tag(String),
    /// The custom property with this name has this value.
    Property(String, String),
    /// Matches no image. Used, for example, for an id that is not a UUID.
    Nothing,
    /// The name equals one of these under MySQL's default collation (`glimpse_registry::collation`).
    CollatedName(Vec<String>),
    /// The name, in lower case, contains this text.
    NameContains(String),
    /// The id is between these two, inclusive.
    IdRange(ImageId, ImageId),
}

/// A value of the `sort_key=` parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum SortKey {
    /// The image's name (`name`).
    Name,
    /// The image's name without regard to case and accents. Only the console uses it, because it reads every name.
    FoldedName,
    /// The image's status (`status`).
    Status,
    /// The image's container format (`container_format`).
    ContainerFormat,
    /// The image's disk format (`disk_format`).
    DiskFormat,
    /// The size of the image's data in bytes (`size`).
    Size,
    /// The image's ID (`id`).
    Id,
    /// When the image was created (`created_at`).
    CreatedAt,
    /// When the image was last changed (`updated_at`).
    UpdatedAt,
}

/// A value of the `sort_dir=` parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Direction {
    /// `asc`: smallest first, with null before every value.
    Ascending,
    /// `desc`: largest first.
    Descending,
}

/// A request for one page of images.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListQuery {
    /// The caller's visibility scope.
    pub scope: Scope,
    /// The `visibility=` parameter.
    pub visibility: VisibilityFilter,
    /// The `member_status=` parameter.
    pub member: MemberFilter,
    /// The `os_hidden=` parameter.
    pub hidden: bool,
    /// The conditions that every listed image must satisfy.
    pub filters: Vec<Filter>,
    /// The sort keys, most significant first. The parser appends `created_at` and `id`, so this is never empty.
    pub sort: Vec<(SortKey, Direction)>,
    /// If set, the page starts after this image.
    pub marker: Option<ImageId>,
    /// Maximum number of images on the page. Zero gives an empty page.
    pub limit: usize,
    /// The page ends once the total [`Image::weight`] reaches this many bytes, but not before its first image.
    pub weight: usize,
}

impl ListQuery {
    /// Returns true if the page reached its count or size limit, so more images may follow.
    pub fn is_full(&self, page: &[Arc<Image>]) -> bool {
        !page.is_empty()
            && (page.len() >= self.limit
                || page.iter().map(|image| image.weight()).sum::<usize>() >= self.weight)
    }
}
