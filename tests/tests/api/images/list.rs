//! Tests for listing images with `GET /v2/images`.

use glimpse_tests::{Client, Database, Node, Persona, Setup, assert_contains};
use serde_json::{Value, json};

use crate::cluster;

/// Creates `count` images named `00`, `01`, ...; returns their ids in the order of creation.
async fn create_numbered(client: &Client, count: usize) -> Vec<String> {
    let mut ids = Vec::new();
    for number in 0..count {
        ids.push(
            client
                .create_queued(json!({"name": format!("{number:02}")}))
                .await,
        );
    }
    ids
}

/// Returns the names of the images in the listing, in order.
async fn names(client: &Client, query: &str) -> Vec<String> {
    let response = client.list(query).await.expect(200);
    let images = response.json();
    let images = images["images"].as_array().unwrap().clone();
    images
        .iter()
        .map(|image| image["name"].as_str().unwrap_or("null").to_owned())
        .collect()
}

fn sorted(mut list: Vec<String>) -> Vec<String> {
    list.sort();
    list
}

async fn assert_all_rejected(client: &Client, queries: &[&str]) {
    for query in queries {
        let response = client.list(query).await;
        assert_eq!(response.status, 400, "{query}: {}", response.text());
    }
}

#[tokio::test]
async fn empty_list_has_no_next_link() {
    let node = Node::start().await;
    let list = node.client().get_json("/v2/images").await;
    assert_eq!(
        list,
        json!({"images": [], "first": "/v2/images", "schema": "/v2/schemas/images"})
    );
}

#[tokio::test]
async fn listed_image_equals_individually_fetched_image() {
    let node = Node::start().await;
    let client = node.client();
    let id = client
        .create_queued(json!({"color": "red", "tags": ["t"]}))
        .await;
    let list = client.get_json("/v2/images").await;
    assert_eq!(list["images"][0], client.record(&id).await);
}

#[tokio::test]
async fn newest_image_is_listed_first() {
    let node = Node::start().await;
    let client = node.client();
    let mut ids = create_numbered(&client, 10).await;
    ids.reverse();
    assert_eq!(client.list_all("").await, ids);
}

#[tokio::test]
async fn pages_follow_each_other_without_gap_or_repeat() {
    let node = Node::start().await;
    let client = node.client();
    let ids = create_numbered(&client, 23).await;
    for limit in [1, 2, 7, 22, 23, 24, 100] {
        for sort in [
            "",
            "&sort=name:asc",
            "&sort=size:desc,name:desc",
            "&sort_key=status",
        ] {
            let all = client.list_all(&format!("limit={limit}{sort}")).await;
            assert_eq!(all.len(), 23, "limit {limit} {sort}");
            assert_eq!(sorted(all), sorted(ids.clone()), "limit {limit} {sort}");
        }
    }
}

#[tokio::test]
async fn page_size_follows_configured_limits() {
    let node = Setup::new().set("limits.api_limit_max", 30).start().await;
    let client = node.client();
    create_numbered(&client, 35).await;
    assert_eq!(client.list("").await.expect(200).ids("images").len(), 25);
    let page = client.list("limit=1000").await.expect(200);
    assert_eq!(page.ids("images").len(), 30);
    assert!(page.json()["next"].is_string());
}

#[tokio::test]
async fn limit_parameter_is_validated() {
    let node = Node::start().await;
    create_numbered(&node.client(), 2).await;
    let page = node.client().list("limit=0").await.expect(200).json();
    assert_eq!(page["images"], json!([]));
    assert_eq!(page.get("next"), None);
    for limit in ["-1", "x", "1.5", ""] {
        node.client()
            .list(&format!("limit={limit}"))
            .await
            .expect(400);
    }
}

#[tokio::test]
async fn only_full_pages_have_next_link() {
    let node = Node::start().await;
    let client = node.client();
    create_numbered(&client, 4).await;
    assert!(client.list("limit=4").await.expect(200).json()["next"].is_string());
    assert_eq!(
        client.list("limit=5").await.expect(200).json().get("next"),
        None
    );
}

#[tokio::test]
async fn page_links_preserve_query() {
    let node = Node::start().await;
    let client = node.client();
    for number in 0..3 {
        client
            .create_queued(json!({"name": format!("{number}"), "tags": ["a b", "c&d"]}))
            .await;
    }
    let query =
        "limit=1&tag=a%20b&tag=c%26d&sort_key=name&sort_key=size&sort_dir=asc&sort_dir=desc";
    let page = client.list(query).await.expect(200).json();
    for link in ["first", "next"] {
        let link = page[link].as_str().unwrap();
        assert!(link.starts_with("/v2/images?"), "{link}");
        assert_eq!(link.matches("tag=").count(), 2, "{link}");
        assert_eq!(link.matches("sort_key=").count(), 2, "{link}");
        assert_eq!(link.matches("sort_dir=").count(), 2, "{link}");
    }
    assert!(!page["first"].as_str().unwrap().contains("marker="));
    assert_eq!(client.list_all(query).await.len(), 3);
}

#[tokio::test]
async fn pagination_marker_must_be_visible_image() {
    let node = Setup::trusted().start().await;
    let alpha = node.client_of(&Persona::member("alpha"));
    let beta = node.client_of(&Persona::member("beta"));
    let ids = create_numbered(&alpha, 3).await;
    let hidden = beta.create_queued(json!({"visibility": "private"})).await;
    alpha.list(&format!("marker={hidden}")).await.expect(400);
    alpha
        .list("marker=11111111-2222-3333-4444-555555555555")
        .await
        .expect(400);
    alpha.list("marker=nonsense").await.expect(400);
    let after = alpha
        .list(&format!("marker={}", ids[2]))
        .await
        .expect(200)
        .ids("images");
    assert_eq!(after, [ids[1].clone(), ids[0].clone()]);
}

#[tokio::test]
async fn deleted_image_as_page_marker_requires_prior_visibility() {
    for keep in ["0s", "1h"] {
        let setup = Setup::trusted().set("workers.reaper.keep_deleted", keep);
        let node = setup.start().await;
        let [owner, member, stranger] =
            ["alpha", "beta", "gamma"].map(|project| node.client_of(&Persona::member(project)));
        let admin = node.client_of(&Persona::admin());
        for (visibility, statuses) in [
            ("private", [200, 200, 400, 400]),
            ("shared", [200, 200, 200, 400]),
            ("community", [200, 200, 200, 200]),
        ] {
            let id = owner.create_active(json!({}), "data").await;
            owner.share(&id, "beta").await.expect(200);
            owner
                .replace(&id, "visibility", json!(visibility))
                .await
                .expect(200);
            owner.remove(&id).await.expect(204);
            for (caller, status) in [&admin, &owner, &member, &stranger]
                .into_iter()
                .zip(statuses)
            {
                caller.list(&format!("marker={id}")).await.expect(status);
            }
        }
    }
}

#[tokio::test]
async fn restored_image_as_marker_uses_current_visibility() {
    let setup = Setup::trusted().set("workers.reaper.keep_deleted", "1h");
    let node = setup.start().await;
    let admin = node.client_of(&Persona::admin());
    let id = admin
        .create_active(json!({"visibility": "public"}), "data")
        .await;
    admin.remove(&id).await.expect(204);
    admin.post_action(&id, "restore").await.expect(204);
    admin
        .replace(&id, "visibility", json!("private"))
        .await
        .expect(200);
    let stranger = node.client_of(&Persona::member("gamma"));
    stranger.list(&format!("marker={id}")).await.expect(400);
}

/// Deletes each page through `writer` before `reader` fetches the next, in every order.
async fn assert_clean_up_sees_every_image(writer: &Client, reader: &Client) {
    for key in [
        "name",
        "status",
        "container_format",
        "disk_format",
        "size",
        "id",
        "created_at",
        "updated_at",
    ] {
        for direction in ["asc", "desc"] {
            for name in ["bb", "a", "bb"] {
                writer.create_active(json!({"name": name}), name).await;
                writer.create(json!({})).await.expect(201);
            }
            let sort = format!("sort={key}:{direction}");
            let expected = reader.list_all(&sort).await;
            assert_eq!(expected.len(), 6);
            let mut path = format!("/v2/images?{sort}&limit=2");
            for ids in expected.chunks(2) {
                let page = reader.get(&path).await.expect(200);
                assert_eq!(page.ids("images"), ids, "{path}");
                for id in ids {
                    writer.remove(id).await.expect(204);
                }
                path = page.field("next");
            }
            assert!(reader.get(&path).await.expect(200).ids("images").is_empty());
        }
    }
}

#[tokio::test]
async fn paging_continues_after_deleted_marker_in_every_order() {
    for keep in ["0s", "1ms", "1h"] {
        let node = Setup::new()
            .set("workers.reaper.keep_deleted", keep)
            .set("workers.reaper.interval", "20ms")
            .start()
            .await;
        assert_clean_up_sees_every_image(&node.client(), &node.client()).await;
    }
}

#[tokio::test]
async fn paging_continues_after_deleted_marker_on_database() {
    let database = Database::sqlite().migrated();
    let node = Setup::new().with_database(&database).start().await;
    assert_clean_up_sees_every_image(&node.client(), &node.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn paging_continues_after_another_node_deleted_marker() {
    let shared = tempfile::tempdir().unwrap();
    let nodes = cluster::start_each(3, || cluster::setup(shared.path())).await;
    assert_clean_up_sees_every_image(&nodes[0].client(), &nodes[1].client()).await;
}

#[tokio::test]
async fn paging_continues_after_marker_excluded_by_filter() {
    let node = Node::start().await;
    let client = node.client();
    let first = client
        .create_queued(json!({"name": "a", "color": "red"}))
        .await;
    let marker = client
        .create_queued(json!({"name": "b", "color": "blue"}))
        .await;
    client
        .create_queued(json!({"name": "c", "color": "red"}))
        .await;
    let after = client
        .list(&format!("color=red&marker={marker}"))
        .await
        .expect(200);
    assert_eq!(after.ids("images"), [first]);
}

#[tokio::test]
async fn image_list_sorts_by_every_key_both_ways() {
    let node = Node::start().await;
    let client = node.client();
    for (name, size) in [(Some("b"), 3), (Some("a"), 1), (None, 2)] {
        let id = client
            .create(json!({"name": name, "disk_format": "raw", "container_format": "bare"}))
            .await
            .expect(201)
            .field("id");
        client.upload(&id, "x".repeat(size)).await.expect(204);
    }
    assert_eq!(names(&client, "sort=name:asc").await, ["null", "a", "b"]);
    assert_eq!(names(&client, "sort=name").await, ["b", "a", "null"]);
    assert_eq!(
        names(&client, "sort_key=size&sort_dir=asc").await,
        ["a", "null", "b"]
    );
    assert_eq!(names(&client, "sort_key=size").await, ["b", "null", "a"]);
    assert_eq!(
        names(&client, "sort=created_at:asc").await,
        ["b", "a", "null"]
    );
    assert_eq!(names(&client, "sort_dir=asc").await, ["b", "a", "null"]);
    for key in [
        "name",
        "status",
        "container_format",
        "disk_format",
        "size",
        "id",
        "created_at",
        "updated_at",
    ] {
        for direction in ["asc", "desc"] {
            let query = format!("sort_key={key}&sort_dir={direction}");
            assert_eq!(client.list_all(&query).await.len(), 3, "{query}");
        }
    }
    let ids = client.list_all("sort=id:asc").await;
    assert_eq!(ids, sorted(ids.clone()));
}

#[tokio::test]
async fn multiple_sort_keys_apply_in_order() {
    let node = Node::start().await;
    let client = node.client();
    for (name, format) in [("b", "raw"), ("a", "raw"), ("c", "iso"), ("d", "iso")] {
        client
            .create_queued(json!({"name": name, "disk_format": format}))
            .await;
    }
    let by_format_then_name = ["c", "d", "a", "b"];
    assert_eq!(
        names(&client, "sort=disk_format:asc,name:asc").await,
        by_format_then_name
    );
    let repeated = "sort_key=disk_format&sort_key=name&sort_dir=asc";
    assert_eq!(names(&client, repeated).await, by_format_then_name);
    let repeated = "sort_key=disk_format&sort_key=name&sort_dir=asc&sort_dir=desc";
    assert_eq!(names(&client, repeated).await, ["d", "c", "b", "a"]);
}

#[tokio::test]
async fn invalid_sort_returns_400() {
    let node = Node::start().await;
    for query in [
        "sort_key=color",
        "sort_key=owner",
        "sort_dir=up",
        "sort=name:up",
        "sort=color:asc",
        "sort=name:asc:desc",
        "sort=",
        "sort=name&sort_key=size",
        "sort=name&sort_dir=asc",
        "sort_key=name&sort_key=size&sort_dir=asc&sort_dir=asc&sort_dir=asc",
        "sort_key=name&sort_dir=asc&sort_dir=desc",
    ] {
        let response = node.client().list(query).await;
        assert_eq!(response.status, 400, "{query}: {}", response.text());
    }
}

#[tokio::test]
async fn image_list_filters_by_exact_field_value() {
    let node = Node::start().await;
    let client = node.client();
    let id = client
        .create_queued(
            json!({"name": "one", "owner": "x", "min_disk": 5, "min_ram": 7,
                        "color": "red", "disk_format": "iso"}),
        )
        .await;
    let with_data = client
        .create_active(json!({"name": "two", "color": "blue"}), "data")
        .await;
    let image = client.show(&with_data).await.expect(200);
    let (checksum, hash) = (image.field("checksum"), image.field("os_hash_value"));
    for (query, wanted) in [
        ("name=one".to_owned(), vec!["one"]),
        ("name=ONE".to_owned(), vec![]),
        ("owner=x".to_owned(), vec!["one"]),
        ("min_disk=5".to_owned(), vec!["one"]),
        ("min_ram=7".to_owned(), vec!["one"]),
        ("size=4".to_owned(), vec!["two"]),
        ("status=active".to_owned(), vec!["two"]),
        ("status=queued".to_owned(), vec!["one"]),
        ("disk_format=iso".to_owned(), vec!["one"]),
        ("container_format=bare".to_owned(), vec!["one", "two"]),
        ("color=red".to_owned(), vec!["one"]),
        ("color=blue&status=active".to_owned(), vec!["two"]),
        ("color=blue&status=queued".to_owned(), vec![]),
        ("no_such_property=x".to_owned(), vec![]),
        ("is_public=true".to_owned(), vec![]),
        (format!("checksum={checksum}"), vec!["two"]),
        (format!("os_hash_value={hash}"), vec!["two"]),
        ("os_hash_algo=sha512".to_owned(), vec!["two"]),
        (format!("id={id}"), vec!["one"]),
        ("id=nonsense".to_owned(), vec![]),
        ("deleted=true".to_owned(), vec!["one", "two"]),
    ] {
        assert_eq!(sorted(names(&client, &query).await), wanted, "{query}");
    }
    client
        .list("changes-since=2020-01-01T00:00:00Z")
        .await
        .expect(400);
}

#[tokio::test]
async fn filter_operators_support_quoted_text() {
    let node = Node::start().await;
    let client = node.client();
    for name in ["a", "b", "c,d", "e:f", "in:g"] {
        client.create_queued(json!({"name": name})).await;
    }
    for (query, wanted) in [
        ("name=in:a,b", vec!["a", "b"]),
        ("name=in:a", vec!["a"]),
        ("name=in:%22c,d%22,a", vec!["a", "c,d"]),
        ("name=eq:e:f", vec!["e:f"]),
        ("name=eq:in:g", vec!["in:g"]),
        (
            "status=in:queued,active",
            vec!["a", "b", "c,d", "e:f", "in:g"],
        ),
        ("disk_format=in:raw,iso&name=a", vec!["a"]),
        ("container_format=in:ovf", vec![]),
    ] {
        assert_eq!(sorted(names(&client, query).await), wanted, "{query}");
    }
    let ids = client.list_all("sort=name:asc").await;
    let two = client
        .list_all(&format!("id=in:{},{}&sort=name:asc", ids[0], ids[1]))
        .await;
    assert_eq!(two, ids[..2]);
    assert_all_rejected(
        &client,
        &[
            "name=in:%22a",
            "name=in:a%22b%22",
            "name=neq:a",
            "name=gt:a",
            "status=foo:a",
        ],
    )
    .await;
}

#[tokio::test]
async fn name_filter_matches_names_with_colons() {
    let node = Node::start().await;
    let client = node.client();
    for name in [
        "base:24.04",
        "nightly 2024-03-05T04:10:00",
        ":",
        "a:",
        "IN:a",
        "x:in:y",
    ] {
        client.create_queued(json!({"name": name})).await;
        let query = format!("name={}", name.replace(' ', "+"));
        assert_eq!(names(&client, &query).await, [name]);
    }
}

#[tokio::test]
async fn enum_or_hash_filters_ignore_case() {
    let node = Node::start().await;
    let client = node.client();
    let id = client
        .create_active(json!({"name": "wanted", "visibility": "public"}), "data")
        .await;
    let other = json!({"disk_format": "iso", "container_format": "ovf"});
    client.create_queued(other).await;
    let image = client.show(&id).await;
    let upper = |field: &str| format!("{field}={}", image.field(field).to_uppercase());
    for query in [
        upper("status"),
        upper("disk_format"),
        upper("container_format"),
        upper("visibility"),
        upper("checksum"),
        upper("os_hash_algo"),
        upper("os_hash_value"),
        "status=in:Active,SAVING&member_status=ALL".to_owned(),
        "disk_format=in:Raw,QCOW2&visibility=All".to_owned(),
    ] {
        assert_eq!(names(&client, &query).await, ["wanted"], "{query}");
    }
    assert!(names(&client, "name=WANTED").await.is_empty());
}

#[tokio::test]
async fn mysql_name_matching_follows_collation() {
    let mut node = Setup::new().set("api.name_match", "mysql").start().await;
    for name in [
        "CAFE",
        "Café",
        "cafe ",
        "cafes",
        " cafe",
        "caf",
        "Base:24.04",
    ] {
        node.client().create_queued(json!({"name": name})).await;
    }
    // The index is in memory at first, and on disk after the restart.
    for _ in 0..2 {
        let client = node.client();
        for (query, expected) in [
            ("name=cafe", vec!["cafe ", "Café", "CAFE"]),
            ("name=eq:CAF%C3%89++&limit=2", vec!["cafe ", "Café"]),
            ("name=in:CAF,Cafes,caf", vec!["caf", "cafes"]),
            ("name=base:24.04", vec!["Base:24.04"]),
            ("name=ca", vec![]),
        ] {
            assert_eq!(names(&client, query).await, expected, "{query}");
        }
        node.stop().await;
        node.restart().await;
    }
}

#[tokio::test]
async fn timestamp_filters_support_comparisons() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({"name": "now"})).await;
    let at = client.show(&id).await.expect(200).field("created_at");
    for (query, found) in [
        (format!("created_at=gte:{at}"), true),
        (format!("created_at=lte:{at}"), true),
        (format!("created_at=eq:{at}"), true),
        (format!("created_at={at}"), true),
        (format!("created_at=gt:{at}"), false),
        (format!("created_at=lt:{at}"), false),
        (format!("created_at=neq:{at}"), false),
        ("created_at=gt:2001-02-03T04:05:06Z".to_owned(), true),
        ("updated_at=lt:2001-02-03T04:05:06Z".to_owned(), false),
        ("updated_at=gt:2001-02-03T04:05:06%2B02:00".to_owned(), true),
    ] {
        let ids = client.list(&query).await.expect(200).ids("images");
        assert_eq!(!ids.is_empty(), found, "{query}");
    }
    assert_all_rejected(
        &client,
        &[
            "created_at=gt:yesterday",
            "created_at=in:2001-02-03T04:05:06Z",
            "updated_at=x",
        ],
    )
    .await;
}

#[tokio::test]
async fn numeric_filters_support_ranges() {
    let node = Node::start().await;
    let client = node.client();
    for size in [1, 5, 9] {
        client
            .create_active(
                json!({"name": format!("{size}"), "min_disk": size}),
                "x".repeat(size),
            )
            .await;
    }
    client
        .create_queued(json!({"name": "empty", "min_disk": 3}))
        .await;
    for (query, wanted) in [
        ("size_min=5", vec!["5", "9"]),
        ("size_max=5", vec!["1", "5"]),
        ("size_min=2&size_max=8", vec!["5"]),
        ("size_min=10", vec![]),
        ("min_disk_max=3", vec!["1", "empty"]),
        ("min_disk_min=3", vec!["5", "9", "empty"]),
    ] {
        assert_eq!(sorted(names(&client, query).await), wanted, "{query}");
    }
    assert_all_rejected(
        &client,
        &[
            "size_min=x",
            "size_max=",
            "size_min=-1x",
            "foo_min=3",
            "foo_max=3",
            "name_min=1",
        ],
    )
    .await;
}

#[tokio::test]
async fn tag_filter_requires_all_tags() {
    let node = Node::start().await;
    let client = node.client();
    client
        .create_queued(json!({"name": "both", "tags": ["a", "b"]}))
        .await;
    client
        .create_queued(json!({"name": "a", "tags": ["a"]}))
        .await;
    client
        .create_queued(json!({"name": "b", "tags": ["b"]}))
        .await;
    assert_eq!(sorted(names(&client, "tag=a").await), ["a", "both"]);
    assert_eq!(names(&client, "tag=a&tag=b").await, ["both"]);
    assert!(names(&client, "tag=a&tag=c").await.is_empty());
}

#[tokio::test]
async fn hidden_images_are_listed_only_on_request() {
    let node = Node::start().await;
    let client = node.client();
    client
        .create_queued(json!({"name": "shown", "protected": true}))
        .await;
    let id = client
        .create_queued(json!({"name": "hidden", "os_hidden": true}))
        .await;
    assert_eq!(names(&client, "").await, ["shown"]);
    assert_eq!(names(&client, "os_hidden=false").await, ["shown"]);
    assert_eq!(names(&client, "os_hidden=true").await, ["hidden"]);
    assert_eq!(names(&client, "os_hidden=TRUE").await, ["hidden"]);
    assert_eq!(names(&client, "protected=true").await, ["shown"]);
    assert!(
        names(&client, "protected=true&os_hidden=true")
            .await
            .is_empty()
    );
    client.show(&id).await.expect(200);
    assert_all_rejected(
        &client,
        &[
            "os_hidden=maybe",
            "protected=maybe",
            "protected=TRUE",
            "visibility=x",
        ],
    )
    .await;
}

#[tokio::test]
async fn list_reflects_image_updates() {
    let node = Node::start().await;
    let client = node.client();
    let id = client
        .create_queued(json!({"name": "old", "color": "red", "tags": ["a"]}))
        .await;
    client
        .patch(
            &id,
            json!([
                {"op": "replace", "path": "/name", "value": "new"},
                {"op": "replace", "path": "/color", "value": "blue"},
                {"op": "replace", "path": "/tags", "value": ["b"]},
                {"op": "replace", "path": "/min_ram", "value": 9},
            ]),
        )
        .await
        .expect(200);
    for query in ["name=old", "color=red", "tag=a", "min_ram=0"] {
        assert!(
            client
                .list(query)
                .await
                .expect(200)
                .ids("images")
                .is_empty(),
            "{query}"
        );
    }
    for query in [
        "name=new",
        "color=blue",
        "tag=b",
        "min_ram=9",
        "name=new&color=blue&tag=b",
    ] {
        assert_eq!(
            client.list(query).await.expect(200).ids("images"),
            std::slice::from_ref(&id),
            "{query}"
        );
    }
    client.remove(&id).await.expect(204);
    for query in ["name=new", "color=blue", "tag=b", "min_ram=9", ""] {
        assert!(
            client
                .list(query)
                .await
                .expect(200)
                .ids("images")
                .is_empty(),
            "{query}"
        );
    }
}

#[tokio::test]
async fn invisible_images_do_not_shorten_pages() {
    let node = Setup::trusted().start().await;
    let alpha = node.client_of(&Persona::member("alpha"));
    let beta = node.client_of(&Persona::member("beta"));
    let mut mine = Vec::new();
    for number in 0..40 {
        beta.create_queued(json!({"name": "theirs", "visibility": "private"}))
            .await;
        if number % 8 == 0 {
            mine.push(alpha.create_queued(json!({"name": "mine"})).await);
        }
    }
    let page = alpha.list("limit=3").await.expect(200);
    assert_eq!(page.ids("images").len(), 3);
    mine.reverse();
    assert_eq!(alpha.list_all("limit=3").await, mine);
}

#[tokio::test]
async fn listing_requires_role() {
    let node = Setup::trusted().start().await;
    node.client_of(&Persona::without_access("alpha"))
        .list("")
        .await
        .expect(403);
    node.client_of(&Persona::reader("alpha"))
        .list("")
        .await
        .expect(200);
}

#[tokio::test]
async fn null_values_never_match_filters() {
    let node = Node::start().await;
    let client = node.client();
    client.create(json!({})).await.expect(201);
    let list = client.list("").await.expect(200).json();
    assert_eq!(list["images"][0]["name"], Value::Null);
    for query in ["name=", "name=null", "name=None", "size_min=0", "checksum="] {
        assert!(
            client
                .list(query)
                .await
                .expect(200)
                .ids("images")
                .is_empty(),
            "{query}"
        );
    }
}

#[tokio::test]
async fn list_ends_where_policy_hides_whole_page() {
    let node = crate::auth::policy::start_with_policy(
        "get_image: role:admin or project_id:%(project_id)s\n",
    )
    .await;
    let member = node.client_of(&Persona::member("alpha"));
    let shown = member.create_queued(json!({})).await;
    let admin = node.client_of(&Persona::admin());
    // Public images match everyone's query, but this policy shows them only to their owner and admins.
    let hidden = [(); 2].map(|()| json!({"visibility": "public"}));
    for body in hidden {
        admin.create(body).await.expect(201);
    }
    let page = member.list("limit=2").await.expect(200).json();
    assert_eq!(page["images"], json!([]));
    assert!(page.get("next").is_none(), "{page}");
    assert_eq!(member.list_all("limit=3").await, [shown]);
    assert_eq!(admin.list_all("limit=2").await.len(), 3);
}

#[tokio::test]
async fn image_list_rejects_too_many_filters() {
    let node = Node::start().await;
    let client = node.client();
    let id = client
        .create(json!({"p1": "x"}))
        .await
        .expect(201)
        .field("id");
    let filters = |count: usize| {
        let pairs: Vec<_> = (0..count).map(|at| format!("p{at}=x")).collect();
        pairs.join("&")
    };
    assert!(client.list_all(&filters(300)).await.is_empty());
    let refused = client.list(&filters(301)).await.expect(400);
    assert_contains(&refused.text(), "filters");
    assert_eq!(client.list_all("p1=x").await, [id]);
}
