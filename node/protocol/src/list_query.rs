//! Parses the query string of `GET /v2/images` into a typed query and builds the response's pagination links. It does
//! no I/O.

use glimpse_base::{ImageId, Timestamp, timestamp};
use glimpse_model::{
    image::{MemberStatus, Visibility},
    query::{
        Comparison, Direction, Filter, ListQuery, MemberFilter, NumberColumn, Scope, SortKey,
        TextColumn, TimeColumn, VisibilityFilter,
    },
    status::Status,
};
use percent_encoding::{
    AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_decode_str, utf8_percent_encode,
};

/// The request header that limits a list to the names that contain its percent-encoded text, ignoring case. It is no
/// query parameter, because Glance would take that for a property and list nothing.
pub const NAME_CONTAINS: &str = "glimpse-name-contains";

/// Returns the filter for a value of the header [`NAME_CONTAINS`].
pub fn parse_name_contains(value: &[u8]) -> Result<Filter, BadQuery> {
    let part = percent_decode(value)
        .decode_utf8()
        .or(Err(BadQuery::Encoding))?;
    Ok(Filter::NameContains(part.to_lowercase()))
}

/// The request header that limits a list to the IDs that start with its text. It is a header for the same reason.
pub const ID_PREFIX: &str = "glimpse-id-prefix";

/// Returns the filter for a value of the header [`ID_PREFIX`].
pub fn parse_id_prefix(value: &[u8]) -> Filter {
    let complete = |id: &str| {
        let (prefix, rest) = (std::str::from_utf8(value).ok()?, id.get(value.len()..)?);
        format!("{prefix}{rest}").parse::<ImageId>().ok()
    };
    let first = complete("00000000-0000-0000-0000-000000000000");
    let last = complete("ffffffff-ffff-ffff-ffff-ffffffffffff");
    match first.zip(last) {
        Some((first, last)) => Filter::IdRange(first, last),
        None => Filter::Nothing,
    }
}

/// The reason a query string is rejected with 400.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadQuery {
    /// The query string is not UTF-8 after percent-decoding.
    #[error("The query string contains characters that are not UTF-8.")]
    Encoding,
    /// `limit=` is not a non-negative integer.
    #[error("limit param must be {0}")]
    Limit(&'static str),
    /// `marker=` does not name an image that the caller can see.
    #[error("Image {0} could not be found.")]
    Marker(String),
    /// `sort_key=` or `sort=` has an unknown key.
    #[error(
        "Invalid sort key: {0}. It must be one of the following: name, status, \
         container_format, disk_format, size, id, created_at, updated_at."
    )]
    SortKey(String),
    /// `sort_dir=` or `sort=` has an unknown direction.
    #[error("Invalid sort direction: {0}")]
    SortDir(String),
    /// `sort_dir=` is repeated, but not exactly once per sort key.
    #[error("Number of sort dirs does not match the number of sort keys")]
    SortCount,
    /// `sort=` is combined with `sort_key=` or `sort_dir=`.
    #[error("Old and new sorting syntax cannot be combined")]
    SortMixed,
    /// A parameter has an invalid value.
    #[error("Invalid value '{value}' for '{name}'.")]
    Value {
        /// The parameter's name.
        name: &'static str,
        /// The rejected value.
        value: String,
    },
    /// The query uses the unsupported `changes-since=` filter.
    #[error("The \"changes-since\" filter is no longer available on v2.")]
    ChangesSince,
    /// The value of `X_min=` or `X_max=` is not a number.
    #[error("Unable to filter on a range with a non-numeric value.")]
    Range,
    /// In `X_min=` or `X_max=`, X is not a numeric column.
    #[error("Unable to filter on a range of '{0}'.")]
    RangeColumn(String),
    /// The filter does not support this operator.
    #[error("Unable to filter by unknown operator '{0}'.")]
    Operator(String),
    /// The double quotes in an `in:` list do not enclose whole values.
    #[error("Invalid filter value {0}. Quotes must enclose whole values.")]
    Quotes(String),
    /// The query has too many filters.
    #[error("Too many filters: at most {MAX_FILTERS} can be combined.")]
    Filters,
    /// A timestamp could not be parsed.
    #[error("Bad \"{0}\" query filter format. Use ISO 8601 DateTime notation.")]
    Time(&'static str),
}

/// A parsed image list request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// The query to run against the registry.
    pub query: ListQuery,
    /// All parameters except the marker, in their original order, for building pagination links.
    parameters: Vec<(String, String)>,
}

/// Parses the query string of an image list request.
pub fn parse(
    query: &str,
    scope: Scope,
    limits: impl Into<PageLimits>,
) -> Result<Listing, BadQuery> {
    let limits = limits.into();
    let mut parameters = decode(query)?;
    let mut marker = None;
    let mut limit = limits.default_images;
    let mut member = MemberFilter::Only(MemberStatus::Accepted);
    let mut visibility = VisibilityFilter::Default;
    let mut hidden = false;
    let mut sorting = Sorting::default();
    let mut filters = Filters::default();

    for (name, value) in &parameters {
        match name.as_str() {
            "marker" => marker = Some(value.clone()),
            "limit" => limit = parse_limit(value)?,
            "sort" => sorting.both = Some(value),
            "sort_key" => sorting.keys.push(parse_sort_key(value)?),
            "sort_dir" => sorting.directions.push(parse_sort_direction(value)?),
            "member_status" => {
                member = match value.to_ascii_lowercase().as_str() {
                    "all" => MemberFilter::All,
                    other => MemberStatus::parse(other)
                        .map(MemberFilter::Only)
                        .ok_or_else(|| invalid_parameter_error("member_status", value))?,
                };
            }
            "visibility" => {
                visibility = match value.to_ascii_lowercase().as_str() {
                    "all" => VisibilityFilter::All,
                    other => Visibility::parse(other)
                        .map(VisibilityFilter::Only)
                        .ok_or_else(|| invalid_parameter_error("visibility", value))?,
                };
            }
            "os_hidden" => hidden = parse_boolean("os_hidden", &value.to_ascii_lowercase())?,
            "changes-since" => return Err(BadQuery::ChangesSince),
            // Glance forces this to false, so deleted images are never listed.
            "deleted" => {}
            "tag" => filters.add_tag(value.trim())?,
            _ => filters.add(name, value)?,
        }
    }

    let parse_marker = |text: String| text.parse::<ImageId>().map_err(|_| BadQuery::Marker(text));
    let marker = marker.map(parse_marker).transpose()?;
    let sort = sorting.finish()?;
    let query = ListQuery {
        scope,
        visibility,
        member,
        hidden,
        filters: filters.finish(),
        sort,
        marker,
        limit: limit.min(limits.max_images),
        weight: limits.max_bytes,
    };
    parameters.retain(|(name, _)| name != "marker");
    Ok(Listing { query, parameters })
}

/// Builds the registry query for `set`, a list query string with which the configuration selects images. The query
/// matches the active images that an admin would find with that string.
pub fn image_set_query(set: &str, limits: impl Into<PageLimits>) -> Result<ListQuery, BadQuery> {
    let limits = limits.into();
    let whole = format!("limit={}&{set}", limits.max_images);
    let mut query = parse(&whole, Scope::Admin { project: None }, limits)?.query;
    query.filters.push(Filter::Status(vec![Status::Active]));
    (query.marker, query.weight) = (None, usize::MAX);
    Ok(query)
}

/// An image list query counts as cheap only if neither its page size nor its number of filter values exceeds this.
const MAX_CHEAP_ITEMS: usize = 100;

impl Listing {
    /// Returns whether the page costs little more than reading its images: it is short, sorted by creation time, and
    /// its filters are simple lookups. Other queries may sort and decode many more images than they return.
    pub fn is_cheap(&self) -> bool {
        let query = &self.query;
        query.limit <= MAX_CHEAP_ITEMS
            && matches!(query.sort.first(), Some((SortKey::CreatedAt, _)))
            && !query.filters.iter().any(|filter| {
                matches!(
                    filter,
                    Filter::Number(..)
                        | Filter::Time(..)
                        | Filter::CollatedName(_)
                        | Filter::NameContains(_)
                        | Filter::IdRange(..)
                )
            })
            && query.filters.iter().map(count_filter_values).sum::<usize>() <= MAX_CHEAP_ITEMS
    }

    /// Appends the link to the first page, which has no marker.
    pub fn write_first(&self, out: &mut Vec<u8>) {
        self.write_link(out, None);
    }

    /// Appends the link to the page that starts after `last`.
    pub fn write_next(&self, out: &mut Vec<u8>, last: ImageId) {
        self.write_link(out, Some(last));
    }

    /// Appends a pagination link. Percent-encoding ensures that it needs no JSON escaping.
    fn write_link(&self, out: &mut Vec<u8>, marker: Option<ImageId>) {
        out.extend_from_slice(b"/v2/images");
        let mut separator = b'?';
        for (name, value) in &self.parameters {
            out.push(separator);
            separator = b'&';
            encode(out, name);
            out.push(b'=');
            encode(out, value);
        }
        if let Some(marker) = marker {
            out.push(separator);
            out.extend_from_slice(b"marker=");
            out.extend_from_slice(marker.to_string().as_bytes());
        }
    }
}

/// Returns the number of values that a filter looks up.
fn count_filter_values(filter: &Filter) -> usize {
    match filter {
        Filter::Text(_, values) | Filter::CollatedName(values) => values.len(),
        Filter::Id(ids) => ids.len(),
        Filter::Status(statuses) => statuses.len(),
        Filter::Tag(_)
        | Filter::Property(..)
        | Filter::Number(..)
        | Filter::Time(..)
        | Filter::Protected(_)
        | Filter::NameContains(_)
        | Filter::IdRange(..)
        | Filter::Nothing => 1,
    }
}

/// The characters to percent-encode in a query string. Space is excluded because it becomes `+`.
const ESCAPED: AsciiSet = NON_ALPHANUMERIC
    .remove(b'_')
    .remove(b'.')
    .remove(b'-')
    .remove(b'~')
    .remove(b' ');

/// Appends `text` to `out`, percent-encoded for a query string, with `+` for a space.
pub fn encode(out: &mut Vec<u8>, text: &str) {
    for piece in utf8_percent_encode(text, &ESCAPED) {
        let plus_for_space = |byte| if byte == b' ' { b'+' } else { byte };
        out.extend(piece.bytes().map(plus_for_space));
    }
}

/// Decodes a query string into name-value pairs, in order.
pub fn decode(query: &str) -> Result<Vec<(String, String)>, BadQuery> {
    // form_urlencoded would replace bytes that are not UTF-8 instead of rejecting them.
    if percent_decode_str(query).decode_utf8().is_err() {
        return Err(BadQuery::Encoding);
    }
    Ok(form_urlencoded::parse(query.as_bytes())
        .into_owned()
        .collect())
}

fn invalid_parameter_error(name: &'static str, value: &str) -> BadQuery {
    BadQuery::Value {
        name,
        value: value.to_owned(),
    }
}

fn parse_boolean(name: &'static str, value: &str) -> Result<bool, BadQuery> {
    value
        .parse()
        .map_err(|_| invalid_parameter_error(name, value))
}

/// Parses the `limit` parameter, which must be a non-negative integer.
pub fn parse_limit(value: &str) -> Result<usize, BadQuery> {
    let limit = parse_integer(value).ok_or(BadQuery::Limit("an integer"))?;
    if limit < 0 {
        return Err(BadQuery::Limit("positive"));
    }
    Ok(usize::try_from(limit).unwrap_or(usize::MAX))
}

/// Parses an integer, saturating on overflow.
fn parse_integer(value: &str) -> Option<i128> {
    use std::num::IntErrorKind::{NegOverflow, PosOverflow};
    match value.trim().parse::<i128>() {
        Ok(number) => Some(number),
        Err(error) if *error.kind() == PosOverflow => Some(i128::MAX),
        Err(error) if *error.kind() == NegOverflow => Some(i128::MIN),
        Err(_) => None,
    }
}

/// The sort parameters, collected during parsing.
#[derive(Default)]
struct Sorting<'q> {
    both: Option<&'q String>,
    keys: Vec<SortKey>,
    directions: Vec<Direction>,
}

impl Sorting<'_> {
    /// Returns the complete sort order, with `created_at` and `id` as tie-breakers.
    fn finish(self) -> Result<Vec<(SortKey, Direction)>, BadQuery> {
        let mut keys = self.keys;
        let mut directions = self.directions;
        if let Some(both) = self.both {
            if !keys.is_empty() || !directions.is_empty() {
                return Err(BadQuery::SortMixed);
            }
            for part in both.trim().split(',') {
                let (key, dir) = part.split_once(':').unwrap_or((part, ""));
                keys.push(parse_sort_key(key)?);
                directions.push(match dir {
                    "" => Direction::Descending,
                    dir => parse_sort_direction(dir)?,
                });
            }
        }
        if directions.len() > 1 && directions.len() != keys.len() {
            return Err(BadQuery::SortCount);
        }
        if keys.is_empty() {
            keys.push(SortKey::CreatedAt);
        }
        let default = match directions.as_slice() {
            [one] => *one,
            _ => Direction::Descending,
        };
        let directions = directions.into_iter().chain(std::iter::repeat(default));
        let mut sort: Vec<(SortKey, Direction)> = Vec::with_capacity(keys.len() + 2);
        let tie_breakers = [(SortKey::CreatedAt, default), (SortKey::Id, default)];
        for (key, direction) in keys.into_iter().zip(directions).chain(tie_breakers) {
            // Skip a repeated sort key, which could not affect the order.
            if !sort.iter().any(|(known, _)| *known == key) {
                sort.push((key, direction));
            }
        }
        Ok(sort)
    }
}

fn parse_sort_key(value: &str) -> Result<SortKey, BadQuery> {
    match value.trim() {
        "name" => Ok(SortKey::Name),
        "status" => Ok(SortKey::Status),
        "container_format" => Ok(SortKey::ContainerFormat),
        "disk_format" => Ok(SortKey::DiskFormat),
        "size" => Ok(SortKey::Size),
        "id" => Ok(SortKey::Id),
        "created_at" => Ok(SortKey::CreatedAt),
        "updated_at" => Ok(SortKey::UpdatedAt),
        other => Err(BadQuery::SortKey(other.to_owned())),
    }
}

fn parse_sort_direction(value: &str) -> Result<Direction, BadQuery> {
    match value.trim() {
        "asc" => Ok(Direction::Ascending),
        "desc" => Ok(Direction::Descending),
        other => Err(BadQuery::SortDir(other.to_owned())),
    }
}

/// Maximum number of filters in a query. It is enough to filter on every tag and property that the default quotas allow
/// on an image, and small enough to keep pairwise comparisons cheap.
const MAX_FILTERS: usize = 300;

/// The filters collected during parsing. If a filter name is repeated, the last value wins, as in Glance.
#[derive(Default)]
struct Filters {
    named: Vec<(String, Option<Filter>)>,
    all: Vec<Filter>,
}

impl Filters {
    fn add(&mut self, name: &str, value: &str) -> Result<(), BadQuery> {
        let filter = parse_filter(name, value)?;
        match self.named.iter_mut().find(|(known, _)| known == name) {
            Some((_, earlier)) => *earlier = filter,
            None => self.named.push((name.to_owned(), filter)),
        }
        self.check_filter_count()
    }

    fn add_tag(&mut self, tag: &str) -> Result<(), BadQuery> {
        self.all.push(Filter::Tag(tag.to_owned()));
        self.check_filter_count()
    }

    fn check_filter_count(&self) -> Result<(), BadQuery> {
        if self.named.len() + self.all.len() > MAX_FILTERS {
            return Err(BadQuery::Filters);
        }
        Ok(())
    }

    fn finish(self) -> Vec<Filter> {
        let mut all = self.all;
        all.extend(self.named.into_iter().filter_map(|(_, filter)| filter));
        all
    }
}

/// Parses one filter. Returns `None` if it matches every image.
fn parse_filter(name: &str, value: &str) -> Result<Option<Filter>, BadQuery> {
    let bound = || parse_integer(value).ok_or(BadQuery::Range);
    if let Some(column) = name.strip_suffix("_min") {
        return build_numeric_range_filter(column, bound()?, i128::MAX).map(Some);
    }
    if let Some(column) = name.strip_suffix("_max") {
        return build_numeric_range_filter(column, 0, bound()?).map(Some);
    }

    let text = |column| case_insensitive_filter(column, vec![value.to_owned()]);
    let formats = |column| parse_in_or_eq_filter(value, |all| case_insensitive_filter(column, all));
    let equals = |column| match parse_integer(value).map(u64::try_from) {
        Some(Ok(number)) => Filter::Number(column, number, number),
        _ => Filter::Nothing,
    };

    Ok(Some(match name {
        "name" if has_filter_operator_prefix(value) => {
            parse_in_or_eq_filter(value, |values| Filter::Text(TextColumn::Name, values))?
        }
        "name" => Filter::Text(TextColumn::Name, vec![value.to_owned()]),
        "disk_format" => formats(TextColumn::DiskFormat)?,
        "container_format" => formats(TextColumn::ContainerFormat)?,
        "id" => parse_in_or_eq_filter(value, |values| {
            Filter::Id(values.iter().filter_map(|id| id.parse().ok()).collect())
        })?,
        "status" => parse_in_or_eq_filter(value, |values| {
            let parse = |status: &String| Status::parse(&status.to_ascii_lowercase());
            Filter::Status(values.iter().filter_map(parse).collect())
        })?,
        "owner" => Filter::Text(TextColumn::Owner, vec![value.to_owned()]),
        "checksum" => text(TextColumn::Checksum),
        "os_hash_algo" => text(TextColumn::OsHashAlgo),
        "os_hash_value" => text(TextColumn::OsHashValue),
        "size" => equals(NumberColumn::Size),
        "virtual_size" => equals(NumberColumn::VirtualSize),
        "min_disk" => equals(NumberColumn::MinDisk),
        "min_ram" => equals(NumberColumn::MinRam),
        "protected" => Filter::Protected(parse_boolean("protected", value)?),
        "created_at" => return parse_time_filter("created_at", TimeColumn::CreatedAt, value),
        "updated_at" => return parse_time_filter("updated_at", TimeColumn::UpdatedAt, value),
        "deleted_at" => Filter::Nothing,
        _ => Filter::Property(name.to_owned(), value.to_owned()),
    }))
}

/// Builds a filter that accepts its values in any letter case, for a column of lower-case words or hex digits. Each
/// value is also looked up as given, because an operator may configure a format name with capitals.
fn case_insensitive_filter(column: TextColumn, values: Vec<String>) -> Filter {
    let mut all = Vec::with_capacity(values.len());
    for value in values {
        if value.bytes().any(|byte| byte.is_ascii_uppercase()) {
            all.push(value.to_ascii_lowercase());
        }
        all.push(value);
    }
    Filter::Text(column, all)
}

/// Returns whether the value of a `name=` filter starts with an operator, such as `in:`. If not, as in `base:24.04`,
/// the whole value is the image name.
fn has_filter_operator_prefix(value: &str) -> bool {
    const OPERATORS: [&str; 7] = ["in", "eq", "neq", "gt", "gte", "lt", "lte"];
    let first = value.split_once(':');
    first.is_some_and(|(operator, _)| OPERATORS.contains(&operator))
}

/// Builds an `X_min=` or `X_max=` filter from inclusive bounds.
fn build_numeric_range_filter(column: &str, low: i128, high: i128) -> Result<Filter, BadQuery> {
    let column = match column {
        "size" => NumberColumn::Size,
        "virtual_size" => NumberColumn::VirtualSize,
        "min_disk" => NumberColumn::MinDisk,
        "min_ram" => NumberColumn::MinRam,
        other => return Err(BadQuery::RangeColumn(other.to_owned())),
    };
    let highest = i128::from(u64::MAX);
    if high < 0 || low > highest {
        return Ok(Filter::Nothing);
    }
    let clamped = |bound: i128| u64::try_from(bound.clamp(0, highest)).unwrap_or(u64::MAX);
    Ok(Filter::Number(column, clamped(low), clamped(high)))
}

/// Splits a value into operator and operand, defaulting to `eq`. A bare timestamp is not split at its own colons.
fn split_operator_and_operand(value: &str) -> (&str, &str) {
    match value.split_once(':') {
        Some(parts) if timestamp::parse(value).is_none() => parts,
        _ => ("eq", value),
    }
}

/// Parses `in:a,b`, `eq:a` or `a`. Returns [`Filter::Nothing`] if no value can match.
fn parse_in_or_eq_filter(
    value: &str,
    make: impl FnOnce(Vec<String>) -> Filter,
) -> Result<Filter, BadQuery> {
    let filter = match split_operator_and_operand(value) {
        ("in", list) => make(split(list)?),
        ("eq", value) => make(vec![value.to_owned()]),
        (other, _) => return Err(BadQuery::Operator(other.to_owned())),
    };
    let is_empty = count_filter_values(&filter) == 0;
    Ok(if is_empty { Filter::Nothing } else { filter })
}

/// Splits an `in:` list at commas. A value in double quotes may contain commas. A quote preceded by a backslash does
/// not open or close a value.
pub fn split(list: &str) -> Result<Vec<String>, BadQuery> {
    let bad = || BadQuery::Quotes(list.to_owned());
    let mut values = Vec::new();
    let mut rest = list;
    while !rest.is_empty() {
        let (value, after) = if let Some(quoted) = rest.strip_prefix('"') {
            let mut escaped = false;
            let closes = |character: char| {
                let closes = character == '"' && !escaped;
                escaped = character == '\\';
                closes
            };
            let (value, after) = quoted.split_once(closes).ok_or_else(bad)?;
            if !after.is_empty() && !after.starts_with(',') {
                return Err(bad());
            }
            (value, after)
        } else {
            let end = rest.find(',').unwrap_or(rest.len());
            let (value, after) = rest.split_at(end);
            if value.replace("\\\"", "").contains('"') {
                return Err(bad());
            }
            (value, after)
        };
        values.push(value.to_owned());
        rest = after.strip_prefix(',').unwrap_or(after);
    }
    Ok(values)
}

/// Parses a `created_at=` or `updated_at=` filter. Images store these times in whole seconds, so a fractional operand
/// is rounded in the direction that preserves the comparison's result.
fn parse_time_filter(
    name: &'static str,
    column: TimeColumn,
    value: &str,
) -> Result<Option<Filter>, BadQuery> {
    const SECOND: i128 = 1_000_000;
    let (operator, operand) = split_operator_and_operand(value);
    let comparison = match operator {
        "gt" => Comparison::Gt,
        "gte" => Comparison::Gte,
        "lt" => Comparison::Lt,
        "lte" => Comparison::Lte,
        "eq" => Comparison::Eq,
        "neq" => Comparison::Neq,
        other => return Err(BadQuery::Operator(other.to_owned())),
    };
    let micros = timestamp::parse(operand).ok_or(BadQuery::Time(name))?;
    let whole = micros.rem_euclid(SECOND) == 0;
    let floor = micros.div_euclid(SECOND);
    let second = match comparison {
        Comparison::Gt | Comparison::Lte => floor,
        Comparison::Gte | Comparison::Lt => floor + i128::from(!whole),
        Comparison::Eq if !whole => return Ok(Some(Filter::Nothing)),
        Comparison::Neq if !whole => return Ok(None),
        Comparison::Eq | Comparison::Neq => floor,
    };
    Ok(match u64::try_from(second * SECOND) {
        Ok(micros) => Some(Filter::Time(column, comparison, Timestamp(micros))),
        // A time before 1970 is earlier than every image.
        Err(_) => match comparison {
            Comparison::Gt | Comparison::Gte | Comparison::Neq => None,
            Comparison::Lt | Comparison::Lte | Comparison::Eq => Some(Filter::Nothing),
        },
    })
}

/// The configured limits on one page of an image list.
#[derive(Debug, Clone, Copy)]
pub struct PageLimits {
    /// The number of images per page if the query has no `limit`.
    pub default_images: usize,
    /// Maximum number of images per page.
    pub max_images: usize,
    /// Maximum total size of the image records on a page, in bytes.
    pub max_bytes: usize,
}

#[cfg(test)]
mod tests;
