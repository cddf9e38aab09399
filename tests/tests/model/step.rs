//! Generates the model test's random requests and sends them over HTTP.

use glimpse_tests::{Client, Random, TestResponse};
use serde_json::{Value, json};

use crate::rules::Model;

/// Words for names, tags and property values. There are few, so that steps often interact.
const WORDS: [&str; 5] = ["red", "green", "blue", "black", "white"];
/// Property keys.
const KEYS: [&str; 4] = ["color", "shape", "hw_disk_bus", "weight"];
/// The valid values of `visibility`.
const VISIBILITIES: [&str; 4] = ["public", "private", "shared", "community"];

/// One Image API request. The image IDs in it may or may not exist.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    Create {
        body: Value,
    },
    Show {
        id: String,
    },
    Patch {
        id: String,
        operations: Vec<Operation>,
        /// The value of the `If-Match` header.
        tag: Option<String>,
    },
    Delete {
        id: String,
        /// The value of the `If-Match` header.
        tag: Option<String>,
    },
    Upload {
        id: String,
        data: Vec<u8>,
    },
    Download {
        id: String,
        range: Option<(usize, usize)>,
    },
    Tag {
        id: String,
        tag: String,
    },
    Untag {
        id: String,
        tag: String,
    },
    Share {
        id: String,
        project: String,
    },
    Unshare {
        id: String,
        project: String,
    },
    Decide {
        id: String,
        project: String,
        status: String,
    },
    Members {
        id: String,
    },
    Deactivate {
        id: String,
    },
    Reactivate {
        id: String,
    },
    List(Listing),
}

/// The parameters of a list request.
#[derive(Debug, Clone, Default)]
pub(crate) struct Listing {
    /// Filters that must all match.
    pub(crate) filters: Vec<(String, String)>,
    /// The sort key and whether the order is ascending. `None` selects the default order.
    pub(crate) sort: Option<(&'static str, bool)>,
    pub(crate) marker: Option<String>,
    pub(crate) limit: usize,
}

impl Listing {
    /// Returns the value of the first filter with the given key.
    pub(crate) fn filter_value(&self, key: &str) -> Option<&str> {
        let mut pairs = self.filters.iter();
        let (_, value) = pairs.find(|(name, _)| name == key)?;
        Some(value)
    }
}

/// One operation of a PATCH.
#[derive(Debug, Clone)]
pub(crate) struct Operation {
    pub(crate) op: &'static str,
    pub(crate) key: String,
    pub(crate) value: Value,
}

impl Step {
    /// Generates a random request, biased toward requests that can succeed.
    pub(crate) fn random(random: &mut Random, rules: &Model) -> Self {
        let known = rules.ids();
        let id = if known.is_empty() || random.one_in(30) {
            random_id(random)
        } else {
            // Prefer the newest images, so that sequences of steps act on the same image.
            let from = known.len().saturating_sub(8);
            known[from + random.below(known.len() - from)].clone()
        };
        let word = (*random.pick(&WORDS)).to_owned();
        let project = random.pick(rules.projects()).clone();
        match random.below(30) {
            0..=3 => Self::Create {
                body: new_image(random, rules, &known),
            },
            4..=6 => Self::Show { id },
            7..=10 => {
                // Often pick an image whose `ETag` has been seen, so that the update can be conditional.
                let read: Vec<&String> = known
                    .iter()
                    .rev()
                    .take(8)
                    .filter(|id| !rules.etags_seen(id).is_empty())
                    .collect();
                let id = if read.is_empty() || random.one_in(2) {
                    id
                } else {
                    (*random.pick(&read)).clone()
                };
                let tag = random_if_match(random, rules, &id);
                // A rename is rarely rejected for other reasons, so the `ETag` decides the outcome.
                let name = |random: &mut Random| Operation {
                    op: "replace",
                    key: "name".to_owned(),
                    value: json!(random.pick(&WORDS)),
                };
                let operations = if tag.is_some() && random.one_in(2) {
                    vec![name(random)]
                } else {
                    let count = 1 + random.below(3);
                    (0..count)
                        .map(|_| random_operation(random, rules))
                        .collect()
                };
                Self::Patch {
                    id,
                    operations,
                    tag,
                }
            }
            11..=12 => Self::Delete {
                tag: random_if_match(random, rules, &id),
                id,
            },
            13..=15 => {
                let length = random.below(30_000);
                let mut data = random.bytes(length).to_vec();
                // Avoid the MBR signature, with which the data could count as a truncated disk.
                if let Some(byte) = data.get_mut(510) {
                    *byte = 0;
                }
                Self::Upload { id, data }
            }
            16..=17 => {
                let from = random.below(30_000);
                let range = random.one_in(2).then(|| (from, from + random.below(5000)));
                Self::Download { id, range }
            }
            18 => Self::Tag { id, tag: word },
            19 => Self::Untag { id, tag: word },
            20..=21 => Self::Share { id, project },
            22 => Self::Unshare { id, project },
            23 => {
                let status = (*random.pick(&["accepted", "rejected", "pending"])).to_owned();
                Self::Decide {
                    id,
                    project,
                    status,
                }
            }
            24 => Self::Members { id },
            25 => Self::Deactivate { id },
            26 => Self::Reactivate { id },
            _ => Self::List(random_listing(random, rules, id)),
        }
    }

    /// Sends the request.
    pub(crate) async fn call(&self, client: &Client) -> TestResponse {
        match self {
            Self::Create { body } => client.create(body.clone()).await,
            Self::Show { id } => client.show(id).await,
            Self::Patch {
                id,
                operations,
                tag,
            } => {
                let operations: Vec<Value> = operations
                    .iter()
                    .map(|one| {
                        let path = format!("/{}", one.key);
                        if one.op == "remove" {
                            json!({"op": one.op, "path": path})
                        } else {
                            json!({"op": one.op, "path": path, "value": one.value})
                        }
                    })
                    .collect();
                let client = if_match(client, tag.as_ref());
                client.patch(id, Value::Array(operations)).await
            }
            Self::Delete { id, tag } => if_match(client, tag.as_ref()).remove(id).await,
            Self::Upload { id, data } => client.upload(id, data.clone()).await,
            Self::Download { id, range: None } => client.download(id).await,
            Self::Download {
                id,
                range: Some((from, to)),
            } => client.range(id, &format!("bytes={from}-{to}")).await,
            Self::Tag { id, tag } => client.tag(id, tag).await,
            Self::Untag { id, tag } => client.delete(&format!("/v2/images/{id}/tags/{tag}")).await,
            Self::Share { id, project } => client.share(id, project).await,
            Self::Unshare { id, project } => {
                client
                    .delete(&format!("/v2/images/{id}/members/{project}"))
                    .await
            }
            Self::Decide {
                id,
                project,
                status,
            } => client.set_member_status(id, project, status).await,
            Self::Members { id } => client.get(&format!("/v2/images/{id}/members")).await,
            Self::Deactivate { id } => client.post_action(id, "deactivate").await,
            Self::Reactivate { id } => client.post_action(id, "reactivate").await,
            Self::List(listing) => {
                let mut query = format!("limit={}", listing.limit);
                for (key, value) in &listing.filters {
                    query = format!("{query}&{key}={value}");
                }
                if let Some((key, ascending)) = listing.sort {
                    let direction = if ascending { "asc" } else { "desc" };
                    query = format!("{query}&sort={key}:{direction}");
                }
                if let Some(marker) = &listing.marker {
                    query = format!("{query}&marker={marker}");
                }
                client.list(&query).await
            }
        }
    }
}

fn if_match(client: &Client, tag: Option<&String>) -> Client {
    match tag {
        Some(tag) => client.with_header("if-match", tag),
        None => client.clone(),
    }
}

/// Picks an `If-Match` value: none, or an `ETag` seen for this image, usually the latest.
fn random_if_match(random: &mut Random, rules: &Model, id: &str) -> Option<String> {
    let seen = rules.etags_seen(id);
    if seen.is_empty() || random.one_in(4) {
        return None;
    }
    if random.one_in(3) {
        Some(random.pick(seen).clone())
    } else {
        seen.last().cloned()
    }
}

/// Returns a random, unused image ID.
fn random_id(random: &mut Random) -> String {
    let bytes = random.bytes(16);
    uuid::Uuid::from_slice(&bytes)
        .expect("16 bytes")
        .to_string()
}

fn new_image(random: &mut Random, rules: &Model, known: &[String]) -> Value {
    let mut body = json!({});
    if random.one_in(4) {
        let id = if random.one_in(2) && !known.is_empty() {
            random.pick(known).clone()
        } else {
            random_id(random)
        };
        body["id"] = json!(id);
    }
    if !random.one_in(3) {
        body["name"] = json!(random.pick(&WORDS));
    }
    if !random.one_in(4) {
        body["disk_format"] = json!("raw");
        body["container_format"] = json!("bare");
    }
    if random.one_in(2) {
        body["visibility"] = json!(random.pick(&VISIBILITIES));
    }
    if random.one_in(6) {
        body["protected"] = json!(true);
    }
    if random.one_in(6) {
        body["os_hidden"] = json!(true);
    }
    if random.one_in(8) {
        body["owner"] = random_owner(random, rules);
    }
    for _ in 0..random.below(6) {
        body[*random.pick(&KEYS)] = json!(random.pick(&WORDS));
    }
    if random.one_in(2) {
        let tags: Vec<&str> = (0..random.below(8)).map(|_| *random.pick(&WORDS)).collect();
        body["tags"] = json!(tags);
    }
    body
}

/// Returns a random project, or null for no owner.
fn random_owner(random: &mut Random, rules: &Model) -> Value {
    if random.one_in(3) {
        Value::Null
    } else {
        json!(random.pick(rules.projects()))
    }
}

fn random_operation(random: &mut Random, rules: &Model) -> Operation {
    let (key, value) = match random.below(12) {
        0 => ("name", json!(random.pick(&WORDS))),
        1 | 2 => ("visibility", json!(random.pick(&VISIBILITIES))),
        3 => ("protected", json!(random.one_in(2))),
        4 => ("os_hidden", json!(random.one_in(2))),
        5 => ("min_ram", json!(random.below(4))),
        6 => ("owner", random_owner(random, rules)),
        7 => {
            let tags: Vec<&str> = (0..random.below(8)).map(|_| *random.pick(&WORDS)).collect();
            ("tags", json!(tags))
        }
        8 => ("status", json!("active")),
        _ => (*random.pick(&KEYS), json!(random.pick(&WORDS))),
    };
    let op = *random.pick(&["add", "replace", "replace", "remove"]);
    Operation {
        op,
        key: key.to_owned(),
        value,
    }
}

fn random_listing(random: &mut Random, rules: &Model, id: String) -> Listing {
    let keys = ["id", "name", "status", "size", "disk_format", "created_at"];
    let mut filters: Vec<(String, String)> = Vec::new();
    for _ in 0..random.below(4) {
        let (key, value) = random_filter(random, rules, &id);
        // Use each filter key only once, except `tag`.
        if key == "tag" || filters.iter().all(|(known, _)| *known != key) {
            filters.push((key, value));
        }
    }
    let deleted = rules.deleted_ids();
    let marker = if !deleted.is_empty() && random.one_in(3) {
        random.pick(&deleted).clone()
    } else {
        id
    };
    Listing {
        filters,
        sort: (!random.one_in(4)).then(|| (*random.pick(&keys), random.one_in(2))),
        marker: random.one_in(3).then_some(marker),
        limit: random.below(9),
    }
}

fn random_filter(random: &mut Random, rules: &Model, id: &str) -> (String, String) {
    let word = (*random.pick(&WORDS)).to_owned();
    let (key, value) = match random.below(15) {
        0 => ("name", word),
        12 => ("name", format!("in:{word},{}", random.pick(&WORDS))),
        13 => {
            let status = *random.pick(&["in:queued,active", "in:deactivated,saving", "eq:active"]);
            ("status", status.to_owned())
        }
        14 => {
            let operator = *random.pick(&["", "eq:", "neq:", "lt:", "lte:", "gt:", "gte:"]);
            let time = rules.created_at(id).unwrap_or("2026-01-31T23:59:59Z");
            ("created_at", format!("{operator}{time}"))
        }
        1 | 2 => ("tag", word),
        3 | 4 => (*random.pick(&KEYS), word),
        5 => (
            "status",
            (*random.pick(&["queued", "active", "deactivated"])).to_owned(),
        ),
        6 => ("owner", random.pick(rules.projects()).clone()),
        7 => (
            "visibility",
            (*random.pick(&[&VISIBILITIES[..], &["all"]].concat())).to_owned(),
        ),
        8 => ("os_hidden", "true".to_owned()),
        9 => {
            let status = *random.pick(&["accepted", "rejected", "pending", "all"]);
            ("member_status", status.to_owned())
        }
        10 => ("size_min", random.below(30_000).to_string()),
        _ => ("protected", (*random.pick(&["true", "false"])).to_owned()),
    };
    (key.to_owned(), value)
}
