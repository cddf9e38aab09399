//! Tests that the router serves exactly Glance's operations, listed in a table here, plus the known Glimpse extensions.

use std::collections::BTreeSet;

use http::Method;

use crate::{resource::Resource, routes::PATHS};

/// Glance's operations, one per line: method, path, and `b` if a request body is read or tolerated, or `-` if it is
/// rejected.
const TABLE: &str = "
POST   /v2/images b
GET    /v2/images b
GET    /v2/images/{id} -
PATCH  /v2/images/{id} b
DELETE /v2/images/{id} -
PUT    /v2/images/{id}/file b
GET    /v2/images/{id}/file -
PUT    /v2/images/{id}/stage b
POST   /v2/images/{id}/import b
GET    /v2/images/{id}/tasks -
POST   /v2/images/{id}/actions/deactivate -
POST   /v2/images/{id}/actions/reactivate -
DELETE /v2/stores/{store}/{id} -
GET    /v2/stores/{store}/{id}/tempurl -
PUT    /v2/images/{id}/tags/{tag} -
DELETE /v2/images/{id}/tags/{tag} -
GET    /v2/images/{id}/members -
POST   /v2/images/{id}/members b
GET    /v2/images/{id}/members/{member} -
PUT    /v2/images/{id}/members/{member} b
DELETE /v2/images/{id}/members/{member} -
GET    /v2/images/{id}/locations b
POST   /v2/images/{id}/locations b
GET    /v2/info/import -
GET    /v2/info/import/detail -
GET    /v2/info/stores -
GET    /v2/info/stores/detail -
GET    /v2/info/usage b
GET    /v2/tasks b
POST   /v2/tasks b
GET    /v2/tasks/{id} b
DELETE /v2/tasks/{id} b
GET    /v2/cache -
DELETE /v2/cache b
PUT    /v2/cache/{id} b
DELETE /v2/cache/{id} b
GET    /v2/cache/nodes/{id} -
POST   /v2/cache/clean b
POST   /v2/cache/prune b
GET    /v2/schemas/image -
GET    /v2/schemas/images -
GET    /v2/schemas/member -
GET    /v2/schemas/members -
GET    /v2/schemas/task b
GET    /v2/schemas/tasks b
GET    /v2/schemas/metadefs/namespace -
GET    /v2/schemas/metadefs/namespaces -
GET    /v2/schemas/metadefs/resource_type -
GET    /v2/schemas/metadefs/resource_types -
GET    /v2/schemas/metadefs/property -
GET    /v2/schemas/metadefs/properties -
GET    /v2/schemas/metadefs/object -
GET    /v2/schemas/metadefs/objects -
GET    /v2/schemas/metadefs/tag -
GET    /v2/schemas/metadefs/tags -
GET    /v2/metadefs/namespaces b
POST   /v2/metadefs/namespaces b
GET    /v2/metadefs/resource_types -
GET    /v2/metadefs/namespaces/{namespace} -
PUT    /v2/metadefs/namespaces/{namespace} b
DELETE /v2/metadefs/namespaces/{namespace} -
GET    /v2/metadefs/namespaces/{namespace}/objects -
POST   /v2/metadefs/namespaces/{namespace}/objects b
DELETE /v2/metadefs/namespaces/{namespace}/objects b
GET    /v2/metadefs/namespaces/{namespace}/objects/{object} -
PUT    /v2/metadefs/namespaces/{namespace}/objects/{object} b
DELETE /v2/metadefs/namespaces/{namespace}/objects/{object} -
GET    /v2/metadefs/namespaces/{namespace}/properties -
POST   /v2/metadefs/namespaces/{namespace}/properties b
DELETE /v2/metadefs/namespaces/{namespace}/properties b
GET    /v2/metadefs/namespaces/{namespace}/properties/{property} b
PUT    /v2/metadefs/namespaces/{namespace}/properties/{property} b
DELETE /v2/metadefs/namespaces/{namespace}/properties/{property} b
GET    /v2/metadefs/namespaces/{namespace}/tags -
POST   /v2/metadefs/namespaces/{namespace}/tags b
DELETE /v2/metadefs/namespaces/{namespace}/tags b
GET    /v2/metadefs/namespaces/{namespace}/tags/{tag} -
POST   /v2/metadefs/namespaces/{namespace}/tags/{tag} b
PUT    /v2/metadefs/namespaces/{namespace}/tags/{tag} b
DELETE /v2/metadefs/namespaces/{namespace}/tags/{tag} -
GET    /v2/metadefs/namespaces/{namespace}/resource_types -
POST   /v2/metadefs/namespaces/{namespace}/resource_types b
DELETE /v2/metadefs/namespaces/{namespace}/resource_types/{resource_type} -
GET    /v2/cached_images b
DELETE /v2/cached_images b
DELETE /v2/cached_images/{id} b
GET    /v2/queued_images b
DELETE /v2/queued_images b
PUT    /v2/queued_images/{id} b
DELETE /v2/queued_images/{id} b
GET    / b
GET    /versions b
GET    /healthcheck b
";

/// Glance paths that are handled before routing: the version documents and the health check.
const BEFORE_THE_ROUTER: [&str; 3] = ["/", "/versions", "/healthcheck"];

const ID: &str = "11111111-2222-3333-4444-555555555555";

struct Row {
    method: Method,
    /// The path template as written in the table.
    template: &'static str,
    /// The path with its parameters filled in and the version prefix removed.
    path: String,
    takes_body: bool,
}

fn parse_operation_table() -> Vec<Row> {
    let lines = TABLE.lines().filter(|line| !line.is_empty());
    let rows = lines.map(|line| {
        let mut words = line.split_whitespace();
        let mut word = || words.next().unwrap();
        let (method, template, body) = (word(), word(), word());
        let filled = template.split('/').map(|part| match part {
            "{id}" => ID,
            part => part.trim_matches(['{', '}']),
        });
        let path = filled.collect::<Vec<_>>().join("/");
        Row {
            method: Method::from_bytes(method.as_bytes()).unwrap(),
            template,
            path: path.strip_prefix("/v2/").unwrap_or(&path).to_owned(),
            takes_body: body == "b",
        }
    });
    rows.collect()
}

#[test]
fn glance_operation_table_has_93_distinct_rows() {
    let rows = parse_operation_table();
    let listed: BTreeSet<_> = rows
        .iter()
        .map(|row| (row.template, row.method.as_str()))
        .collect();
    assert_eq!(listed.len(), rows.len(), "a row stands twice");
    assert_eq!(rows.len(), 93);
}

#[test]
fn routes_have_same_body_rules_as_glance() {
    for row in parse_operation_table() {
        if BEFORE_THE_ROUTER.contains(&row.template) {
            continue;
        }
        let what = format!("{} {}", row.method, row.template);
        let Some(resource) = Resource::from_path(&row.path) else {
            panic!("{what} names nothing");
        };
        let rules = resource.method_rules(&row.method).expect(&what);
        assert_eq!(!resource.refuses_body(rules), row.takes_body, "{what}");
    }
}

/// Fails if the router allows a method that has no row in the table.
#[test]
fn router_has_no_unlisted_operations() {
    let listed: BTreeSet<_> = parse_operation_table()
        .iter()
        .filter_map(|row| {
            Some((
                Resource::from_path(&row.path)?.route.segments.join("/"),
                row.method.to_string(),
            ))
        })
        .collect();
    let routed = PATHS.iter().flat_map(|&path| {
        let route = Resource::from_path(path).unwrap().route;
        let methods = route.allow.split(", ").map(str::to_owned);
        methods.map(move |method| (path.to_owned(), method))
    });
    // Glimpse extensions that Glance does not have.
    let ours = [
        ("images/{id}/file", "HEAD"),
        ("images/{id}/uploads/{upload}", "GET"),
        ("images/{id}/uploads/{upload}", "HEAD"),
        ("images/{id}/uploads/{upload}", "PATCH"),
        ("images/{id}/uploads/{upload}", "DELETE"),
        ("images/{id}/glimpse/v1/manifest", "GET"),
        ("images/{id}/glimpse/v1/delta", "PUT"),
        ("images/{id}/glimpse/v1/chunks", "GET"),
        ("images/{id}/glimpse/v1/bootset", "GET"),
        ("images/{id}/glimpse/v1/bootset", "POST"),
        ("images/{id}/glimpse/v1/qcow2", "GET"),
        ("images/{id}/glimpse/v1/hold", "POST"),
        ("images/{id}/glimpse/v1/hold/lease", "PUT"),
        ("images/{id}/glimpse/v1/hold/lease", "DELETE"),
        ("images/{id}/glimpse/v1/hold/chunks", "GET"),
        ("glimpse/v1/events", "POST"),
        ("glimpse/v1/changes", "GET"),
        ("glimpse/v1/peers", "GET"),
        ("tasks/{id}/actions/cancel", "POST"),
        ("images/{id}/actions/restore", "POST"),
        ("deleted_images", "GET"),
        ("cache/pins/{id}", "PUT"),
        ("cache/pins/{id}", "DELETE"),
        ("cache/explain/{id}", "GET"),
    ];
    let ours = ours.map(|(path, method)| (path.to_owned(), method.to_owned()));
    let routed: BTreeSet<_> = routed.filter(|one| !ours.contains(one)).collect();
    assert_eq!(routed, listed);
}
