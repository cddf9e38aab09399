//! Tests listings with many images, spread over several chunks of rows.

use std::collections::{BTreeMap, HashMap};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    collation::names_equal,
    image::{Attributes, Image, Member, MemberStatus},
    query::{Direction, Filter, ListQuery, Scope, SortKey, VisibilityFilter},
};
use glimpse_replication::StateMachine as _;
use rand::RngExt as _;

use super::fixture::{
    Node, SECOND, attributes, begin, entry, finish, image_id, newest_first, pick, query,
    random_attributes, random_query, seeded_rng,
};
use crate::{
    command::Command, deleted_markers::DeletedMarkers, mirror::Draft, record::Key,
    testing::oracle::Oracle,
};

const IMAGES: u128 = 20_000;
/// Number of rows skipped after each batch, so that the images span several chunks.
const GAP: u32 = 800;

fn populate_images(
    node: &mut Node,
    rng: &mut rand::rngs::StdRng,
) -> HashMap<(ImageId, String), Member> {
    let mut members = HashMap::new();
    let mut next = 0;
    while next < IMAGES {
        let mut entries = Vec::new();
        let mut push = |node: &mut Node, command| {
            node.index += 1;
            node.clock += rng.random_range(0..SECOND / 8);
            entries.push(entry(node.index, node.index, node.clock, command));
        };
        let group = next..IMAGES.min(next + 64);
        next = group.end;
        for number in group {
            let id = image_id(number.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835));
            let number = u128::from_be_bytes(id.0);
            let attributes =
                random_attributes(&mut rand::SeedableRng::seed_from_u64(number as u64));
            push(node, Command::CreateImage { id, attributes });
            if number.is_multiple_of(2) {
                let lease = Timestamp(node.clock + 3600 * SECOND);
                push(node, begin(number, number, 0, None, lease));
                let size = (number % 10_000) as u64;
                push(node, finish(number, number, size, None));
            }
            if number.is_multiple_of(3) {
                let member = "q".to_owned();
                let quota = None;
                push(node, Command::AddMember { id, member, quota });
                if number.is_multiple_of(2) {
                    push(
                        node,
                        Command::SetMemberStatus {
                            id,
                            member: "q".to_owned(),
                            status: MemberStatus::Accepted,
                        },
                    );
                }
            }
        }
        for outcome in node.store.apply(&entries).unwrap() {
            if let crate::outcome::Outcome::Member(member) = outcome {
                members.insert((member.image_id, member.member_id.clone()), member);
            }
        }
        node.store.skip_row_numbers(GAP);
    }
    members
}

#[test]
fn listing_pages_match_full_scan() {
    let mut rng = seeded_rng();
    let mut node = Node::new();
    let members = populate_images(&mut node, &mut rng);
    let view = node.view();
    let images = view.images_from(0, usize::MAX).unwrap();
    assert_eq!(images.len() as u128, IMAGES);
    assert!(images.last().unwrap().row > 3 * 65_536);
    let member = |id: ImageId, project: &str| members.get(&(id, project.to_owned())).cloned();
    let oracle = Oracle {
        images: images.iter().map(|image| &**image).collect(),
        member: &member,
    };
    let mut pages = 0;
    for _ in 0..150 {
        let mut query = random_query(&mut rng, 1, node.clock);
        query.marker = rng
            .random_bool(0.5)
            .then(|| images[rng.random_range(0..images.len())].id);
        for filter in &mut query.filters {
            if let Filter::Id(ids) = filter {
                ids.push(images[rng.random_range(0..images.len())].id);
            }
        }
        let expected = oracle.list(&query);
        let page = view.list(&query).ok();
        let page = page.map(|page| page.iter().map(|image| image.id).collect::<Vec<_>>());
        assert_eq!(page, expected, "{query:?}");
        pages += usize::from(expected.is_some_and(|page| !page.is_empty()));
    }
    assert!(pages > 30, "only {pages} pages had images");
}

/// Fetches a whole listing page by page, as a client does.
fn list_all_pages(node: &Node, mut query: ListQuery) -> Vec<ImageId> {
    let mut all = Vec::new();
    loop {
        let page = node.view().list(&query).unwrap();
        assert!(page.len() <= query.limit);
        let Some(last) = page.last() else { break };
        query.marker = Some(last.id);
        all.extend(page.iter().map(|image: &std::sync::Arc<Image>| image.id));
    }
    all
}

#[test]
fn pagination_returns_each_image_once() {
    let mut rng = seeded_rng();
    let mut node = Node::new();
    populate_images(&mut node, &mut rng);
    let by_id: BTreeMap<_, _> = node
        .view()
        .images_from(0, usize::MAX)
        .unwrap()
        .into_iter()
        .filter(|image| !image.attributes.os_hidden)
        .map(|image| (image.id, image))
        .collect();
    for key in [
        SortKey::Name,
        SortKey::Status,
        SortKey::Size,
        SortKey::Id,
        SortKey::CreatedAt,
        SortKey::UpdatedAt,
    ] {
        for direction in [Direction::Ascending, Direction::Descending] {
            let mut sort = vec![
                (key, direction),
                (SortKey::DiskFormat, Direction::Ascending),
            ];
            sort.extend(newest_first());
            let query = ListQuery {
                visibility: VisibilityFilter::All,
                sort,
                limit: 997,
                ..query(Scope::Admin { project: None })
            };
            let all = list_all_pages(&node, query.clone());
            assert_eq!(all.len(), by_id.len(), "{key:?} {direction:?}");
            // A size limit ends pages earlier but does not change the overall result.
            let weight = 400 << 10;
            let size_limited = ListQuery { weight, ..query };
            let page = node.view().list(&size_limited).unwrap();
            assert!(
                !page.is_empty() && page.len() < size_limited.limit && size_limited.is_full(&page)
            );
            assert_eq!(
                list_all_pages(&node, size_limited),
                all,
                "{key:?} {direction:?}"
            );
            let distinct: std::collections::BTreeSet<_> = all.iter().collect();
            assert_eq!(distinct.len(), all.len());
        }
    }
}

#[test]
fn image_locations_count_towards_page_byte_limit() {
    let small = Node::new().create_active(1, attributes(), 1);
    let (mut long_url, mut large_metadata) = (small.clone(), small.clone());
    long_url.locations[0].url.push_str(&"a".repeat(4096));
    let metadata = &mut large_metadata.locations[0].metadata;
    metadata.insert("note".to_owned(), "a".repeat(4096));
    let query = ListQuery {
        weight: 4096,
        ..query(Scope::Admin { project: None })
    };
    assert!(!query.is_full(&[small.into()]));
    assert!(query.is_full(&[long_url.into()]));
    assert!(query.is_full(&[large_metadata.into()]));
}

#[test]
fn names_equal_under_collation_are_deduplicated() {
    let names = ["café", "CAFE  ", "café", "tea"].map(str::to_owned);
    let distinct = Vec::from_iter(crate::collation::dedupe_names_by_collation(&names));
    assert_eq!(distinct, ["CAFE", "TEA"]);
}

#[test]
fn collation_treats_spelling_variants_as_equal() {
    for (a, b) in [
        ("Ubuntu", "uBUNTU  "),
        ("Café", "CAFE"),
        ("ß", "s"),
        ("Ёж", "еЖ"),
        ("", " "),
    ] {
        assert!(names_equal(a, b), "{a} {b}");
    }
    for (a, b) in [
        ("a", " a"),
        ("a", "a\t"),
        ("ß", "ss"),
        ("ø", "o"),
        ("й", "и"),
        ("a", "ab"),
    ] {
        assert!(!names_equal(a, b), "{a} {b}");
    }
}

#[test]
fn name_filter_finds_all_case_and_accent_variants() {
    const CHARACTERS: [char; 10] = ['a', 'A', 'ä', 's', 'ß', ' ', '\0', '-', 'Ω', '語'];
    let mut rng = seeded_rng();
    let mut random_name = || -> String {
        let length = rng.random_range(0..5);
        (0..length).map(|_| *pick(&mut rng, &CHARACTERS)).collect()
    };
    let mut node = Node::new();
    let mut images = Vec::new();
    for number in 1..=600_u128 {
        let name = (!number.is_multiple_of(50)).then(&mut random_name);
        images.push(node.create(
            number,
            Attributes {
                name,
                ..attributes()
            },
        ));
    }
    let oracle = Oracle {
        images: images.iter().collect(),
        member: &|_, _| None,
    };
    let mut found = 0;
    for _ in 0..300 {
        let mut query = query(Scope::Admin { project: None });
        query.limit = images.len();
        query.filters = vec![Filter::CollatedName(vec![random_name(), random_name()])];
        let page = node.view().list(&query).unwrap();
        found += page.len();
        let ids: Vec<_> = page.iter().map(|image| image.id).collect();
        assert_eq!(Some(ids), oracle.list(&query), "{query:?}");
    }
    assert!(found > 300, "only {found} images matched");
}

#[test]
fn only_recent_deletions_work_as_page_markers() {
    let mut node = Node::new();
    let image = node.create(1, random_attributes(&mut seeded_rng()));
    let markers = DeletedMarkers::default();
    // Image 0 is deleted twice, and its first entry expires before its second.
    for number in (0..8_000).chain([0]).chain(8_000..16_000) {
        let id = image_id(number);
        markers.insert(
            &Image {
                id,
                ..image.clone()
            },
            &[],
        );
    }
    let admin = Scope::Admin { project: None };
    let remembered = [0, 1, 15_999].map(|number| markers.get(image_id(number), &admin).is_some());
    assert_eq!(remembered, [true, false, true]);
}

#[test]
fn mirror_paginates_after_externally_deleted_image() {
    let mut node = Node::new();
    let attributes = Attributes {
        os_hidden: false,
        ..random_attributes(&mut seeded_rng())
    };
    let [older, id, _] = [1, 2, 3].map(|number| node.create(number, attributes.clone()).id);
    let mut draft = Draft::over(&node.view()).unwrap();
    draft.put(&Key::Image(id), None, node.index + 1).unwrap();
    let query = ListQuery {
        visibility: VisibilityFilter::All,
        marker: Some(id),
        ..query(Scope::Admin { project: None })
    };
    let page = draft.view().list_allowing_deleted_marker(&query).unwrap();
    assert_eq!(Vec::from_iter(page.iter().map(|image| image.id)), [older]);
}
