//! Translates a listing's visibility scope and filters into an expression over the bitmap indexes.

use std::{cmp::Ordering, collections::BTreeSet, ops::Bound, sync::Arc};

use glimpse_base::ImageId;
use glimpse_model::{
    image::{Image, MemberStatus, Visibility},
    query::{
        Comparison, Direction, Filter, ListQuery, MemberFilter, Scope, TextColumn, TimeColumn,
        VisibilityFilter,
    },
};
use roaring::RoaringBitmap;

use crate::{
    Result, collation,
    encoding::fault,
    expr::Expr,
    postings::{Kind, Posting, number_index_kind, whole_seconds},
    tables,
    view::View,
};

/// Returns an expression for the image rows that a listing may show, regardless of order. The query's filters are
/// evaluated before the caller's visibility rules, because they exclude more rows.
pub(crate) fn plan_query(view: &View, query: &ListQuery) -> Result<Expr> {
    let mut all = Vec::with_capacity(query.filters.len() + 2);
    for filter in &query.filters {
        all.push(list_filter_to_index_expr(view, filter)?);
    }
    all.push(boolean_filter_expr(Kind::Hidden, query.hidden));
    all.extend(visibility_filter_expr(
        &query.scope,
        query.visibility,
        query.member,
    ));
    Ok(Expr::And(all))
}

/// Returns the rows that the scope and the visibility filters select, or `None` if they select every row.
fn visibility_filter_expr(
    scope: &Scope,
    wanted: VisibilityFilter,
    member: MemberFilter,
) -> Option<Expr> {
    let visibility = |v| Expr::Posting(Posting::visibility(v));
    let owner = |project: &str| Expr::Posting(Posting::owner(Some(project)));
    let community = || visibility(Visibility::Community);

    let (own, shared) = match scope {
        Scope::Admin { project } => {
            return match wanted {
                VisibilityFilter::All => None,
                VisibilityFilter::Only(v) => Some(visibility(v)),
                VisibilityFilter::Default => Some(match project {
                    Some(project) => Expr::Or(vec![community().not(), owner(project)]),
                    None => community().not(),
                }),
            };
        }
        Scope::Project(project) => (
            Some(owner(project)),
            Some(Expr::And(vec![
                shared_with_project_expr(project, member),
                visibility(Visibility::Shared),
            ])),
        ),
        Scope::Anonymous => (None, None),
    };

    // As in Glance, images without an owner are open to everyone who knows their ID, but are not listed.
    let mut visible = vec![visibility(Visibility::Public)];
    visible.extend(shared);
    Some(match wanted {
        VisibilityFilter::Default => {
            let mut any = vec![Expr::And(vec![Expr::Or(visible), community().not()])];
            any.extend(own);
            Expr::Or(any)
        }
        VisibilityFilter::All => {
            visible.push(community());
            visible.extend(own);
            Expr::Or(visible)
        }
        VisibilityFilter::Only(v @ (Visibility::Public | Visibility::Community)) => visibility(v),
        VisibilityFilter::Only(v @ (Visibility::Shared | Visibility::Private)) => {
            visible.extend(own);
            Expr::And(vec![visibility(v), Expr::Or(visible)])
        }
    })
}

fn shared_with_project_expr(project: &str, filter: MemberFilter) -> Expr {
    let status = |status| Expr::Posting(Posting::member(project, status));
    match filter {
        MemberFilter::Only(only) => status(only),
        MemberFilter::All => Expr::Or(vec![
            status(MemberStatus::Pending),
            status(MemberStatus::Accepted),
            status(MemberStatus::Rejected),
        ]),
    }
}

fn boolean_filter_expr(kind: Kind, set: bool) -> Expr {
    let posting = Expr::Posting(Posting::from_kind(kind));
    if set { posting } else { posting.not() }
}

fn union_of_postings(postings: impl Iterator<Item = Posting>) -> Expr {
    // Each operand reads a bitmap for every chunk of rows, so a repeated value must count once.
    let distinct: BTreeSet<Posting> = postings.collect();
    Expr::Or(distinct.into_iter().map(Expr::Posting).collect())
}

fn list_filter_to_index_expr(view: &View, filter: &Filter) -> Result<Expr> {
    Ok(match filter {
        Filter::Text(column, values) => {
            union_of_postings(values.iter().map(|v| Posting::for_text_column(*column, v)))
        }
        Filter::Number(column, low, high) => {
            Expr::Between(number_index_kind(*column), *low..=*high)
        }
        Filter::Time(TimeColumn::CreatedAt, comparison, time) => {
            created_at_expr(view, *comparison, whole_seconds(*time))?
        }
        Filter::Time(TimeColumn::UpdatedAt, comparison, time) => {
            updated_at_expr(*comparison, whole_seconds(*time))
        }
        Filter::Id(ids) => Expr::Set(row_numbers_for_image_ids(view, ids)?),
        Filter::IdRange(first, last) => Expr::Set(row_numbers_for_id_range(view, *first, *last)?),
        Filter::Status(statuses) => union_of_postings(statuses.iter().map(|s| Posting::status(*s))),
        Filter::Protected(set) => boolean_filter_expr(Kind::Protected, *set),
        Filter::Tag(tag) => Expr::Posting(Posting::tag(tag)),
        Filter::Property(name, value) => Expr::Posting(Posting::property(name, value)),
        Filter::Nothing => Expr::Nothing,
        Filter::CollatedName(names) => {
            union_of_postings(collation::find_equal_name_postings(view, names)?.into_iter())
        }
        Filter::NameContains(part) => {
            let mut found = Vec::new();
            view.visit_image_names(|name| {
                if name.to_lowercase().contains(part.as_str()) {
                    found.push(Posting::for_text_column(TextColumn::Name, &name));
                }
                true
            })?;
            union_of_postings(found.into_iter())
        }
    })
}

fn row_numbers_for_image_ids(view: &View, ids: &[ImageId]) -> Result<RoaringBitmap> {
    let mut rows = RoaringBitmap::new();
    for id in ids {
        rows.extend(tables::find_row_number(view.state(), *id)?);
    }
    Ok(rows)
}

fn row_numbers_for_id_range(view: &View, first: ImageId, last: ImageId) -> Result<RoaringBitmap> {
    let span = (Bound::Included(&first.0[..]), Bound::Included(&last.0[..]));
    let mut rows = RoaringBitmap::new();
    for entry in view.state().rows(tables::IDS, span, Direction::Ascending)? {
        rows.insert(tables::decode_id_index_row_number(&entry?.1)?);
    }
    Ok(rows)
}

fn updated_at_expr(comparison: Comparison, second: u64) -> Expr {
    let between = |low, high| Expr::Between(Kind::UpdatedAtBits, low..=high);
    match comparison {
        Comparison::Gt => second
            .checked_add(1)
            .map_or(Expr::Nothing, |low| between(low, u64::MAX)),
        Comparison::Gte => between(second, u64::MAX),
        Comparison::Lt => second
            .checked_sub(1)
            .map_or(Expr::Nothing, |high| between(0, high)),
        Comparison::Lte => between(0, second),
        Comparison::Eq => between(second, second),
        Comparison::Neq => between(second, second).not(),
    }
}

/// Returns the rows whose creation time satisfies the comparison. Creation times increase with the row number, so the
/// result is a row range, corrected for images that another service created out of order.
fn created_at_expr(view: &View, comparison: Comparison, second: u64) -> Result<Expr> {
    let unordered = view.state().out_of_order_rows(|_| true)?;
    let this = first_row_created_since(view, second, &unordered)?;
    let next = first_row_created_since(view, second.saturating_add(1), &unordered)?;
    let (rows, is_match): (_, fn(Ordering) -> bool) = match comparison {
        Comparison::Gt => (Expr::Rows(next..u64::MAX), Ordering::is_gt),
        Comparison::Gte => (Expr::Rows(this..u64::MAX), Ordering::is_ge),
        Comparison::Lt => (Expr::Rows(0..this), Ordering::is_lt),
        Comparison::Lte => (Expr::Rows(0..next), Ordering::is_le),
        Comparison::Eq => (Expr::Rows(this..next), Ordering::is_eq),
        Comparison::Neq => (Expr::Rows(this..next).not(), Ordering::is_ne),
    };
    if unordered.is_empty() {
        return Ok(rows);
    }
    let matching =
        (view.state()).out_of_order_rows(|time| is_match(whole_seconds(time).cmp(&second)))?;
    let in_order = Expr::And(vec![rows, Expr::Set(unordered).not()]);
    Ok(Expr::Or(vec![in_order, Expr::Set(matching)]))
}

/// Binary-searches for the row that separates images created before `second` from the rest. The out-of-order rows in
/// `unordered` are ignored.
fn first_row_created_since(view: &View, second: u64, unordered: &RoaringBitmap) -> Result<u64> {
    const WHAT: &str = "searching by creation time";
    let mut low = 0;
    let mut high = u64::from(view.next_row_number());
    while low < high {
        let middle = low.midpoint(high);
        let from = u32::try_from(middle).map_err(fault(WHAT))?;
        match next_image_in_creation_order(view, from, unordered)? {
            Some(image) if whole_seconds(image.created_at) < second => {
                low = u64::from(image.row) + 1
            }
            Some(_) | None => high = middle,
        }
    }
    Ok(low)
}

/// Returns the first image at or after row `from` that is not in `unordered`, the set of out-of-order rows.
fn next_image_in_creation_order(
    view: &View,
    mut from: u32,
    unordered: &RoaringBitmap,
) -> Result<Option<Arc<Image>>> {
    loop {
        while unordered.contains(from) {
            from += 1;
        }
        match view.images_from(from, 1)?.pop() {
            Some(image) if unordered.contains(image.row) => from = image.row,
            found => return Ok(found),
        }
    }
}
