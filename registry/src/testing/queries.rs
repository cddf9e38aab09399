//! Generates random listing queries for tests.

use glimpse_base::Timestamp;
use glimpse_model::{
    image::MemberStatus,
    query::{
        Comparison, Direction, Filter, ListQuery, MemberFilter, NumberColumn, Scope, SortKey,
        TextColumn, TimeColumn, VisibilityFilter,
    },
    status::Status,
};
use rand::{RngExt as _, rngs::StdRng};

use super::{
    SECOND,
    commands::{NAMES, PROJECTS, STATUSES, VISIBILITIES, long_text},
    image_id, pick,
};

/// Returns a random query. Markers are image numbers below `ids`, and times are close to `now`.
pub fn random_query(rng: &mut StdRng, ids: u128, now: u64) -> ListQuery {
    let project = (*pick(rng, &PROJECTS)).to_owned();
    let scope = match rng.random_range(0..8) {
        0 => Scope::Admin { project: None },
        1 => Scope::Admin {
            project: Some(project),
        },
        2 => Scope::Anonymous,
        _ => Scope::Project(project),
    };
    let filters = (0..*pick(rng, &[0, 0, 1, 1, 2, 3]))
        .map(|_| random_filter(rng, ids, now))
        .collect();
    ListQuery {
        scope,
        visibility: match rng.random_range(0..4) {
            0 => VisibilityFilter::All,
            1 => VisibilityFilter::Only(*pick(rng, &VISIBILITIES)),
            _ => VisibilityFilter::Default,
        },
        member: match rng.random_range(0..3) {
            0 => MemberFilter::All,
            1 => MemberFilter::Only(*pick(rng, &STATUSES)),
            _ => MemberFilter::Only(MemberStatus::Accepted),
        },
        hidden: rng.random_bool(0.1),
        filters,
        sort: random_sort(rng),
        marker: rng
            .random_bool(0.4)
            .then(|| image_id(rng.random_range(0..ids))),
        limit: *pick(rng, &[0, 1, 5, 25, 1000]),
        weight: usize::MAX,
    }
}

fn random_sort(rng: &mut StdRng) -> Vec<(SortKey, Direction)> {
    let keys = [
        SortKey::Name,
        SortKey::FoldedName,
        SortKey::Status,
        SortKey::ContainerFormat,
        SortKey::DiskFormat,
        SortKey::Size,
        SortKey::Id,
        SortKey::CreatedAt,
        SortKey::UpdatedAt,
    ];
    let mut direction = || *pick(rng, &[Direction::Ascending, Direction::Descending]);
    let appended = direction();
    let directions = [direction(), direction(), direction()];
    let mut sort = Vec::new();
    for direction in directions.into_iter().take(rng.random_range(0..4)) {
        sort.push((*pick(rng, &keys), direction));
    }
    for key in [SortKey::CreatedAt, SortKey::Id] {
        if sort.iter().all(|(known, _)| *known != key) {
            sort.push((key, appended));
        }
    }
    sort
}

fn random_filter(rng: &mut StdRng, ids: u128, now: u64) -> Filter {
    let comparisons = [
        Comparison::Gt,
        Comparison::Gte,
        Comparison::Lt,
        Comparison::Lte,
        Comparison::Eq,
        Comparison::Neq,
    ];
    match rng.random_range(0..12) {
        0 => Filter::Text(
            TextColumn::Name,
            vec![
                (*pick(rng, &NAMES)).to_owned(),
                (*pick(rng, &NAMES)).to_owned(),
            ],
        ),
        1 => Filter::Text(TextColumn::Owner, vec![(*pick(rng, &PROJECTS)).to_owned()]),
        2 => Filter::Text(TextColumn::DiskFormat, vec!["raw".to_owned()]),
        3 => Filter::Text(TextColumn::Checksum, vec![format!("{:032x}", 3)]),
        4 => {
            let column = *pick(
                rng,
                &[
                    NumberColumn::Size,
                    NumberColumn::VirtualSize,
                    NumberColumn::MinDisk,
                    NumberColumn::MinRam,
                ],
            );
            let low = *pick(rng, &[0, 1, 2, 500, 1024]);
            let high = *pick(rng, &[0, 1, 3, 1000, u64::MAX]);
            Filter::Number(column, low, high)
        }
        5 | 6 => {
            let column = *pick(rng, &[TimeColumn::CreatedAt, TimeColumn::UpdatedAt]);
            let time = now.saturating_sub(rng.random_range(0..60 * SECOND));
            Filter::Time(column, *pick(rng, &comparisons), Timestamp(time))
        }
        7 => Filter::Id((0..5).map(|_| image_id(rng.random_range(0..ids))).collect()),
        8 => Filter::Status(vec![
            *pick(rng, &Status::ALL),
            *pick(rng, &[Status::Active, Status::Queued]),
        ]),
        9 => Filter::Protected(rng.random_bool(0.5)),
        10 => Filter::Tag((*pick(rng, &["t", "u", "w"])).to_owned()),
        _ => Filter::Property(
            (*pick(rng, &["os", "arch", "a\0", "a"])).to_owned(),
            match *pick(rng, &["x", "y", "x\0", "long"]) {
                "long" => long_text("x"),
                value => value.to_owned(),
            },
        ),
    }
}
