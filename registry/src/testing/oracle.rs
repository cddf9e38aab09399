//! Computes the expected result of a listing by examining every image, without indexes, chunks or a query plan.

use std::cmp::Ordering;

use glimpse_base::ImageId;
use glimpse_model::{
    collation::names_equal,
    image::{Image, Member, Visibility},
    query::{
        Comparison, Direction, Filter, ListQuery, MemberFilter, NumberColumn, Scope, SortKey,
        TextColumn, TimeColumn, VisibilityFilter,
    },
    status::Status,
};

/// All images and members that the oracle lists from.
pub struct Oracle<'w> {
    /// All image records.
    pub images: Vec<&'w Image>,
    /// Looks up a member by image id and project.
    pub member: &'w dyn Fn(ImageId, &str) -> Option<Member>,
}

impl Oracle<'_> {
    /// Returns the ids on the expected page, or `None` if the marker is unknown or not visible.
    pub fn list(&self, query: &ListQuery) -> Option<Vec<ImageId>> {
        let mut images: Vec<_> = self
            .images
            .iter()
            .copied()
            .filter(|image| self.is_listed(image, query))
            .collect();
        if let Some(id) = query.marker {
            let marker = self.images.iter().copied().find(|image| image.id == id)?;
            if !self.visible(marker, &query.scope) {
                return None;
            }
            images.retain(|image| compare_images(query, image, marker).is_gt());
        }
        images.sort_by(|a, b| compare_images(query, a, b));
        images.truncate(query.limit);
        Some(images.into_iter().map(|image| image.id).collect())
    }

    /// Returns true if `scope` may see the image when it asks by id.
    pub fn visible(&self, image: &Image, scope: &Scope) -> bool {
        let everyone = image.attributes.owner.is_none()
            || image.attributes.visibility == Visibility::Public
            || image.attributes.visibility == Visibility::Community;
        match scope {
            _ if image.is_deleted() => false,
            Scope::Admin { .. } => true,
            Scope::Anonymous => everyone,
            Scope::Project(project) => {
                everyone
                    || image.attributes.owner.as_ref() == Some(project)
                    || image.attributes.visibility == Visibility::Shared
                        && (self.member)(image.id, project).is_some()
            }
        }
    }

    fn is_listed(&self, image: &Image, query: &ListQuery) -> bool {
        let a = &image.attributes;
        let project = match &query.scope {
            Scope::Admin { project } => project.as_ref(),
            Scope::Project(project) => Some(project),
            Scope::Anonymous => None,
        };
        let own = project.is_some() && a.owner.as_ref() == project;
        let admin = matches!(query.scope, Scope::Admin { .. });
        let is_member = a.visibility == Visibility::Shared
            && project.is_some_and(|project| {
                (self.member)(image.id, project).is_some_and(|member| match query.member {
                    MemberFilter::All => true,
                    MemberFilter::Only(status) => member.status == status,
                })
            });
        let seen = admin
            || own
            || is_member
            || matches!(a.visibility, Visibility::Public | Visibility::Community);
        let wanted = match query.visibility {
            VisibilityFilter::All => true,
            VisibilityFilter::Only(visibility) => a.visibility == visibility,
            VisibilityFilter::Default => own || a.visibility != Visibility::Community,
        };
        !matches!(image.status, Status::Killed | Status::PendingDelete)
            && seen
            && wanted
            && a.os_hidden == query.hidden
            && query
                .filters
                .iter()
                .all(|filter| matches_filter(image, filter))
    }
}

fn matches_filter(image: &Image, filter: &Filter) -> bool {
    let a = &image.attributes;
    match filter {
        Filter::Text(column, values) => {
            let value = match column {
                TextColumn::Name => &a.name,
                TextColumn::Owner => &a.owner,
                TextColumn::DiskFormat => &a.disk_format,
                TextColumn::ContainerFormat => &a.container_format,
                TextColumn::Checksum => &image.checksum,
                TextColumn::OsHashAlgo => &image.os_hash_algo,
                TextColumn::OsHashValue => &image.os_hash_value,
            };
            value.as_ref().is_some_and(|value| values.contains(value))
        }
        Filter::Number(column, low, high) => match column {
            NumberColumn::Size => image.size,
            NumberColumn::VirtualSize => image.virtual_size,
            NumberColumn::MinDisk => Some(a.min_disk.into()),
            NumberColumn::MinRam => Some(a.min_ram.into()),
        }
        .is_some_and(|value| *low <= value && value <= *high),
        Filter::Time(column, comparison, time) => {
            let value = match column {
                TimeColumn::CreatedAt => image.created_at,
                TimeColumn::UpdatedAt => image.updated_at,
            };
            let order = (value.0 / 1_000_000).cmp(&(time.0 / 1_000_000));
            match comparison {
                Comparison::Gt => order.is_gt(),
                Comparison::Gte => order.is_ge(),
                Comparison::Lt => order.is_lt(),
                Comparison::Lte => order.is_le(),
                Comparison::Eq => order.is_eq(),
                Comparison::Neq => order.is_ne(),
            }
        }
        Filter::Id(ids) => ids.contains(&image.id),
        Filter::IdRange(first, last) => (*first..=*last).contains(&image.id),
        Filter::Status(statuses) => statuses.contains(&image.status),
        Filter::Protected(protected) => a.protected == *protected,
        Filter::Tag(tag) => a.tags.contains(tag),
        Filter::Property(name, value) => {
            a.properties.get(name).and_then(Option::as_ref) == Some(value)
        }
        Filter::Nothing => false,
        Filter::NameContains(part) => {
            let name = a.name.as_deref();
            name.is_some_and(|name| name.to_lowercase().contains(part.as_str()))
        }
        Filter::CollatedName(names) => {
            let name = a.name.as_deref();
            name.is_some_and(|name| names.iter().any(|wanted| names_equal(name, wanted)))
        }
    }
}

fn compare_images(query: &ListQuery, a: &Image, b: &Image) -> Ordering {
    for (key, direction) in &query.sort {
        let order = match key {
            SortKey::Name => a.attributes.name.cmp(&b.attributes.name),
            SortKey::FoldedName => {
                use glimpse_model::collation::folded_sort_key;
                folded_sort_key(a.attributes.name.as_deref())
                    .cmp(&folded_sort_key(b.attributes.name.as_deref()))
            }
            SortKey::Status => a.status.as_str().cmp(b.status.as_str()),
            SortKey::ContainerFormat => a
                .attributes
                .container_format
                .cmp(&b.attributes.container_format),
            SortKey::DiskFormat => a.attributes.disk_format.cmp(&b.attributes.disk_format),
            SortKey::Size => a.size.cmp(&b.size),
            SortKey::Id => a.id.to_string().cmp(&b.id.to_string()),
            SortKey::CreatedAt => a.created_at.cmp(&b.created_at),
            SortKey::UpdatedAt => a.updated_at.cmp(&b.updated_at),
        };
        let order = match direction {
            Direction::Ascending => order,
            Direction::Descending => order.reverse(),
        };
        if order.is_ne() {
            return order;
        }
    }
    Ordering::Equal
}
