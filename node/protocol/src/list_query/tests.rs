//! Tests of the list query parser in [`super`].

use proptest::prelude::*;

use super::*;

fn parse_listing(query: &str) -> Result<Listing, BadQuery> {
    let limits = PageLimits {
        default_images: 25,
        max_images: 1000,
        max_bytes: usize::MAX,
    };
    parse(query, Scope::Anonymous, limits)
}

fn query(text: &str) -> ListQuery {
    parse_listing(text).unwrap().query
}

fn filters(text: &str) -> Vec<Filter> {
    query(text).filters
}

fn texts(column: TextColumn, values: &[&str]) -> Vec<Filter> {
    vec![Filter::Text(
        column,
        values.iter().map(|value| (*value).to_owned()).collect(),
    )]
}

const ID: &str = "71c675ab-d94f-49cd-a114-e12490b328d9";

#[test]
fn empty_query_selects_default_page() {
    let query = query("");
    assert_eq!(query.limit, 25);
    assert_eq!(query.visibility, VisibilityFilter::Default);
    assert_eq!(query.member, MemberFilter::Only(MemberStatus::Accepted));
    assert!(!query.hidden && query.filters.is_empty() && query.marker.is_none());
    assert_eq!(
        query.sort,
        [
            (SortKey::CreatedAt, Direction::Descending),
            (SortKey::Id, Direction::Descending)
        ]
    );
}

#[test]
fn only_short_pages_in_creation_order_are_cheap() {
    for cheap in ["", "limit=100&name=x&tag=y&p=q", "sort=created_at:asc"] {
        assert!(parse_listing(cheap).unwrap().is_cheap(), "{cheap}");
    }
    for dear in [
        "limit=101",
        "sort_key=name",
        "size_min=1",
        "created_at=gt:2026-01-01",
        &format!("name=in:{}", ["n"; 101].join(",")),
    ] {
        assert!(!parse_listing(dear).unwrap().is_cheap(), "{dear}");
    }
}

#[test]
fn list_limit_is_validated_and_capped() {
    assert_eq!(query("limit=0").limit, 0);
    assert_eq!(query("limit=7").limit, 7);
    assert_eq!(query("limit=5000").limit, 1000);
    assert_eq!(
        query("limit=99999999999999999999999999999999999999999999").limit,
        1000
    );
    for bad in ["limit=", "limit=x", "limit=-1", "limit=1.5"] {
        assert!(
            matches!(parse_listing(bad), Err(BadQuery::Limit(_))),
            "{bad}"
        );
    }
}

#[test]
fn marker_must_be_image_id() {
    assert_eq!(
        query(&format!("marker={ID}")).marker,
        Some(ID.parse().unwrap())
    );
    assert!(matches!(
        parse_listing("marker=x"),
        Err(BadQuery::Marker(_))
    ));
    assert!(matches!(parse_listing("marker="), Err(BadQuery::Marker(_))));
}

#[test]
fn sort_directions_pair_with_keys() {
    use Direction::{Ascending, Descending};
    use SortKey::{CreatedAt, Id, Name, Size};
    let sort = |text| query(text).sort;
    assert_eq!(
        sort("sort_key=name"),
        [
            (Name, Descending),
            (CreatedAt, Descending),
            (Id, Descending)
        ]
    );
    assert_eq!(
        sort("sort_key=name&sort_key=size&sort_dir=asc"),
        [
            (Name, Ascending),
            (Size, Ascending),
            (CreatedAt, Ascending),
            (Id, Ascending)
        ]
    );
    assert_eq!(
        sort("sort_key=name&sort_dir=asc&sort_key=size&sort_dir=desc"),
        [
            (Name, Ascending),
            (Size, Descending),
            (CreatedAt, Descending),
            (Id, Descending)
        ]
    );
    assert_eq!(
        sort("sort_dir=asc"),
        [(CreatedAt, Ascending), (Id, Ascending)]
    );
    assert_eq!(
        sort("sort_key=id&sort_key=created_at&sort_dir=asc"),
        [(Id, Ascending), (CreatedAt, Ascending)]
    );
    assert_eq!(
        parse_listing("sort_key=name&sort_dir=asc&sort_dir=desc"),
        Err(BadQuery::SortCount)
    );
    assert_eq!(
        parse_listing("sort_key=name&sort_key=size&sort_key=id&sort_dir=asc&sort_dir=desc"),
        Err(BadQuery::SortCount)
    );
    assert!(matches!(
        parse_listing("sort_key=owner"),
        Err(BadQuery::SortKey(_))
    ));
    assert!(matches!(
        parse_listing("sort_dir=up"),
        Err(BadQuery::SortDir(_))
    ));
}

#[test]
fn sort_parameter_combines_key_with_direction() {
    use Direction::{Ascending, Descending};
    use SortKey::{CreatedAt, Id, Name, Size};
    assert_eq!(
        query("sort=name:asc,size").sort,
        [
            (Name, Ascending),
            (Size, Descending),
            (CreatedAt, Descending),
            (Id, Descending)
        ]
    );
    assert_eq!(
        query("sort=name:asc").sort,
        [(Name, Ascending), (CreatedAt, Ascending), (Id, Ascending)]
    );
    for mixed in ["sort=name&sort_key=size", "sort=name&sort_dir=asc"] {
        assert_eq!(parse_listing(mixed), Err(BadQuery::SortMixed));
    }
    assert!(matches!(parse_listing("sort="), Err(BadQuery::SortKey(_))));
    assert!(matches!(
        parse_listing("sort=name:up"),
        Err(BadQuery::SortDir(_))
    ));
}

#[test]
fn enum_and_boolean_list_filters_are_validated() {
    assert_eq!(query("visibility=all").visibility, VisibilityFilter::All);
    assert_eq!(
        query("visibility=community").visibility,
        VisibilityFilter::Only(Visibility::Community)
    );
    assert_eq!(query("member_status=all").member, MemberFilter::All);
    assert_eq!(
        query("member_status=pending").member,
        MemberFilter::Only(MemberStatus::Pending)
    );
    assert!(query("os_hidden=True").hidden);
    assert!(!query("os_hidden=false").hidden);
    assert_eq!(filters("protected=true"), [Filter::Protected(true)]);
    for bad in [
        "visibility=secret",
        "member_status=maybe",
        "os_hidden=1",
        "os_hidden=",
        "protected=True",
        "protected=",
    ] {
        assert!(
            matches!(parse_listing(bad), Err(BadQuery::Value { .. })),
            "{bad}"
        );
    }
    assert_eq!(
        parse_listing("changes-since=2026"),
        Err(BadQuery::ChangesSince)
    );
}

#[test]
fn plain_parameters_are_equality_filters() {
    assert_eq!(filters("name=a"), texts(TextColumn::Name, &["a"]));
    assert_eq!(filters("name="), texts(TextColumn::Name, &[""]));
    assert_eq!(
        filters("owner=in:a,b"),
        texts(TextColumn::Owner, &["in:a,b"])
    );
    assert_eq!(filters("checksum=c"), texts(TextColumn::Checksum, &["c"]));
    assert_eq!(
        filters("min_disk=3"),
        [Filter::Number(NumberColumn::MinDisk, 3, 3)]
    );
    for nothing in ["size=x", "size=-1", "status=happy", "id=x", "deleted_at=x"] {
        assert_eq!(filters(nothing), [Filter::Nothing], "{nothing}");
    }
    assert_eq!(
        filters("os_distro=de+bian%21"),
        [Filter::Property("os_distro".into(), "de bian!".into())]
    );
    assert_eq!(
        filters("is_public=true"),
        [Filter::Property("is_public".into(), "true".into())]
    );
    assert_eq!(filters("deleted=true"), []);
}

#[test]
fn last_repeated_filter_wins_except_tags() {
    assert_eq!(filters("name=a&name=b"), texts(TextColumn::Name, &["b"]));
    assert_eq!(
        filters("tag=a&tag=+b+&tag=a"),
        [
            Filter::Tag("a".into()),
            Filter::Tag("b".into()),
            Filter::Tag("a".into())
        ]
    );
}

#[test]
fn text_filters_accept_in_or_eq() {
    assert_eq!(filters("name=in:a,b"), texts(TextColumn::Name, &["a", "b"]));
    assert_eq!(filters("name=eq:a:b"), texts(TextColumn::Name, &["a:b"]));
    assert_eq!(
        filters("disk_format=in:raw,qcow2"),
        texts(TextColumn::DiskFormat, &["raw", "qcow2"])
    );
    assert_eq!(
        filters("status=in:active,queued,happy"),
        [Filter::Status(vec![Status::Active, Status::Queued])]
    );
    assert_eq!(
        filters(&format!("id=in:{ID},x")),
        [Filter::Id(vec![ID.parse().unwrap()])]
    );
    assert_eq!(filters("name=in:"), [Filter::Nothing]);
    assert_eq!(filters("name=a:b"), texts(TextColumn::Name, &["a:b"]));
    for bad in ["status=a:b", "name=gt:a", "status=neq:active", "id=:x"] {
        assert!(
            matches!(parse_listing(bad), Err(BadQuery::Operator(_))),
            "{bad}"
        );
    }
}

#[test]
fn quoted_filter_values_may_contain_commas() {
    let names = |text: &str| filters(&format!("name=in:{text}"));
    let expect = |values: &[&str]| texts(TextColumn::Name, values);
    assert_eq!(names("\"a,b\",c"), expect(&["a,b", "c"]));
    assert_eq!(names("c,\"a,b\""), expect(&["c", "a,b"]));
    assert_eq!(names("\"\",c"), expect(&["", "c"]));
    assert_eq!(names("a,,b"), expect(&["a", "", "b"]));
    assert_eq!(names(",a"), expect(&["", "a"]));
    assert_eq!(names("a,"), expect(&["a"]));
    assert_eq!(names("\"a\\\"b\""), expect(&["a\\\"b"]));
    for bad in ["\"a", "a\"", "a\"b\"", "\"a\"b", "\"a\",\""] {
        assert!(
            matches!(
                parse_listing(&format!("name=in:{bad}")),
                Err(BadQuery::Quotes(_))
            ),
            "{bad}"
        );
    }
}

#[test]
fn range_filters_require_numbers() {
    let number = |low, high| [Filter::Number(NumberColumn::Size, low, high)];
    assert_eq!(filters("size_min=5"), number(5, u64::MAX));
    assert_eq!(filters("size_max=5"), number(0, 5));
    assert_eq!(filters("size_min=-5"), number(0, u64::MAX));
    assert_eq!(filters("size_max=-5"), [Filter::Nothing]);
    assert_eq!(
        filters("size_max=99999999999999999999999"),
        number(0, u64::MAX)
    );
    assert_eq!(
        filters("size_min=99999999999999999999999"),
        [Filter::Nothing]
    );
    assert_eq!(
        filters("min_disk_max=2&min_ram_min=1"),
        [
            Filter::Number(NumberColumn::MinDisk, 0, 2),
            Filter::Number(NumberColumn::MinRam, 1, u64::MAX)
        ]
    );
    for bad in ["size_min=x", "size_max=", "size_min=1.5"] {
        assert_eq!(parse_listing(bad), Err(BadQuery::Range), "{bad}");
    }
    for bad in ["foo_min=3", "name_max=3", "_min=3", "created_at_min=3"] {
        assert!(
            matches!(parse_listing(bad), Err(BadQuery::RangeColumn(_))),
            "{bad}"
        );
    }
}

#[test]
fn time_filters_compare_in_whole_seconds() {
    let time = |text: &str| filters(&format!("created_at={text}"));
    let expect = |comparison, second: u64| {
        vec![Filter::Time(
            TimeColumn::CreatedAt,
            comparison,
            Timestamp(second * 1_000_000),
        )]
    };
    assert_eq!(time("gt:1970-01-01T00:00:10Z"), expect(Comparison::Gt, 10));
    assert_eq!(
        time("gte:1970-01-01T00:00:10.5Z"),
        expect(Comparison::Gte, 11)
    );
    assert_eq!(
        time("gt:1970-01-01T00:00:10.5Z"),
        expect(Comparison::Gt, 10)
    );
    assert_eq!(
        time("lt:1970-01-01T00:00:10.5Z"),
        expect(Comparison::Lt, 11)
    );
    assert_eq!(
        time("lte:1970-01-01T00:00:10.5Z"),
        expect(Comparison::Lte, 10)
    );
    assert_eq!(time("eq:1970-01-02"), expect(Comparison::Eq, 86_400));
    assert_eq!(
        time("1970-01-01T00:00:10Z"),
        expect(Comparison::Eq, 10),
        "a time without operator"
    );
    assert_eq!(
        time("neq:1970-01-01T01:00:10%2B01:00"),
        expect(Comparison::Neq, 10)
    );
    assert_eq!(time("eq:1970-01-01T00:00:10.5Z"), [Filter::Nothing]);
    assert_eq!(time("neq:1970-01-01T00:00:10.5Z"), []);
    assert_eq!(time("gt:1969-01-01"), []);
    assert_eq!(time("lt:1969-01-01"), [Filter::Nothing]);
    for bad in ["", "gt:", "gt:now", "yesterday"] {
        let text = format!("updated_at={bad}");
        assert_eq!(
            parse_listing(&text),
            Err(BadQuery::Time("updated_at")),
            "{bad}"
        );
    }
    assert!(matches!(
        parse_listing("created_at=in:2026-01-01"),
        Err(BadQuery::Operator(_))
    ));
}

#[test]
fn pagination_links_keep_all_parameters_except_marker() {
    let text = format!("tag=a&limit=2&marker={ID}&tag=b+c&sort_key=name&sort_key=id&x=%C3%A9%22");
    let listing = parse_listing(&text).unwrap();
    let mut first = Vec::new();
    listing.write_first(&mut first);
    let kept = "/v2/images?tag=a&limit=2&tag=b+c&sort_key=name&sort_key=id&x=%C3%A9%22";
    assert_eq!(String::from_utf8(first).unwrap(), kept);
    let mut next = Vec::new();
    listing.write_next(&mut next, ID.parse().unwrap());
    assert_eq!(
        String::from_utf8(next).unwrap(),
        format!("{kept}&marker={ID}")
    );
}

#[test]
fn empty_query_links_have_no_parameters() {
    let listing = parse_listing("").unwrap();
    let mut out = Vec::new();
    listing.write_first(&mut out);
    assert_eq!(out, b"/v2/images");
    listing.write_next(&mut out, ID.parse().unwrap());
    assert!(out.ends_with(format!("/v2/images?marker={ID}").as_bytes()));
}

#[test]
fn list_query_with_invalid_utf8_is_rejected() {
    assert_eq!(parse_listing("name=%FF"), Err(BadQuery::Encoding));
    assert_eq!(parse_listing("%FF=x"), Err(BadQuery::Encoding));
}

proptest! {
    #[test]
    fn arbitrary_query_never_panics(text in "\\PC{0,60}") {
        let _ = parse_listing(&text);
    }

    #[test]
    fn arbitrary_value_never_panics(
        name in "(name|id|status|created_at|size_min|sort|limit|tag|marker|visibility)",
        value in "(in:|eq:|gt:)?[\"\\\\,a%0-9:T+-]{0,20}",
    ) {
        let _ = parse_listing(&format!("{name}={value}"));
    }

    #[test]
    fn pagination_links_round_trip(
        pairs in proptest::collection::vec(("[a-z]{1,4}", "\\PC{0,6}"), 0..6),
    ) {
        let mut text = Vec::new();
        for (name, value) in &pairs {
            text.push(b'&');
            encode(&mut text, name);
            text.push(b'=');
            encode(&mut text, value);
        }
        let listing = parse_listing(std::str::from_utf8(&text).unwrap());
        prop_assume!(listing.is_ok());
        let listing = listing.unwrap();
        prop_assert_eq!(&listing.parameters, &pairs);
        let mut link = Vec::new();
        listing.write_first(&mut link);
        let link = String::from_utf8(link).unwrap();
        prop_assert!(link.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'"'));
        let again = parse_listing(link.split_once('?').map_or("", |(_, query)| query)).unwrap();
        prop_assert_eq!(again, listing);
    }
}

#[test]
fn filter_count_is_bounded() {
    let properties = |count: usize| {
        let pairs: Vec<_> = (0..count).map(|at| format!("p{at}=x")).collect();
        pairs.join("&")
    };
    let tags = |count: usize| vec!["tag=x"; count].join("&");
    assert_eq!(filters(&properties(300)).len(), 300);
    assert_eq!(filters(&tags(300)).len(), 300);
    for many in [
        properties(301),
        tags(301),
        format!("{}&{}", properties(150), tags(151)),
    ] {
        assert_eq!(parse_listing(&many), Err(BadQuery::Filters));
    }
    // Only the last filter with a given name applies, so these count as one.
    assert_eq!(filters(&vec!["p=x"; 1000].join("&")).len(), 1);
}
