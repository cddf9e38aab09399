//! Loads metadata definition namespaces from files.

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
};

use glimpse_client::Client;
use reqwest::Method;
use serde_json::{Value, json};

use super::{ConflictArgs, NAMESPACES, NamespaceResult, READ_ONLY, namespace_path};
use crate::{
    json::{items, text},
    output::CommandError,
};

/// The maximum size of a file, in bytes.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// Loads each file independently, so that a failure does not stop the others.
pub(super) async fn load_namespace_files(
    paths: &[PathBuf],
    load: impl AsyncFn(&str, Value) -> Result<&'static str, CommandError>,
) -> Result<Vec<NamespaceResult>, CommandError> {
    let mut lines = Vec::new();
    for file in list_json_files(paths)? {
        let (namespace, result) = match read_namespace_file(&file) {
            Ok(body) => {
                let name = text(&body["namespace"]).to_owned();
                let result = load(&name, body).await;
                (name, result)
            }
            Err(cause) => (String::new(), Err(cause)),
        };
        lines.push(NamespaceResult::new(&file, namespace, result));
    }
    Ok(lines)
}

/// Expands each directory among the paths into its `.json` files, sorted by name.
fn list_json_files(paths: &[PathBuf]) -> Result<Vec<PathBuf>, CommandError> {
    let mut found = Vec::new();
    for path in paths {
        let failed = |cause| format!("{}: {cause}", path.display());
        if !std::fs::metadata(path).map_err(failed)?.is_dir() {
            found.push(path.clone());
            continue;
        }
        let mut json_files = Vec::new();
        for entry in std::fs::read_dir(path).map_err(failed)? {
            let file = entry.map_err(failed)?.path();
            if file.extension() == Some(OsStr::new("json")) && file.is_file() {
                json_files.push(file);
            }
        }
        if json_files.is_empty() {
            return Err(format!("{}: the directory has no *.json file", path.display()).into());
        }
        json_files.sort();
        found.extend(json_files);
    }
    Ok(found)
}

/// Reads a namespace, which is always a JSON object.
fn read_namespace_file(file: &Path) -> Result<Value, CommandError> {
    let json = glimpse_base::text::read_at_most(file, MAX_FILE_BYTES)
        .map_err(|cause| cause.to_string())?;
    let value: Value = serde_json::from_str(&json).map_err(|cause| cause.to_string())?;
    let Value::Object(mut members) = value else {
        return Err("not a JSON object".into());
    };
    if members.get("namespace").map_or("", text).is_empty() {
        return Err("the file has no namespace name".into());
    }
    // Drop the nulls and read-only fields that another service's response or export may contain.
    members.retain(|name, value| !value.is_null() && !READ_ONLY.contains(&name.as_str()));
    for part in ["objects", "resource_type_associations"] {
        let list = members.get_mut(part).and_then(Value::as_array_mut);
        for item in list.into_iter().flatten().filter_map(Value::as_object_mut) {
            item.retain(|_, value| !value.is_null());
        }
    }
    Ok(Value::Object(members))
}

pub(super) async fn load_namespace(
    client: &Client,
    name: &str,
    body: Value,
    existing: &ConflictArgs,
) -> Result<&'static str, CommandError> {
    let Some(current) = client.find(&namespace_path(name, &[])).await? else {
        post_json(client, NAMESPACES, &body).await?;
        return Ok("created");
    };
    if !current.is_object() {
        return Err("the response is not a JSON object".into());
    }
    if existing.overwrite {
        overwrite_namespace(client, name, &current, body).await?;
        return Ok("replaced");
    }
    if existing.merge {
        merge_namespace(client, name, &current, &body, existing.prefer_new).await?;
        return Ok("merged");
    }
    Ok("skipped")
}

/// Replaces a namespace. The new one is first created under a temporary name, so nothing is lost if the server rejects
/// it.
async fn overwrite_namespace(
    client: &Client,
    name: &str,
    current: &Value,
    mut body: Value,
) -> Result<(), CommandError> {
    let temporary = format!("glimpse-load-{:016x}", rand::random::<u64>());
    let attributes = namespace_attributes_keeping_owner(&body, current);
    body["namespace"] = temporary.as_str().into();
    post_json(client, NAMESPACES, &body).await?;
    unprotect_namespace(client, name, current).await?;
    let renamed = match client
        .change(Method::DELETE, &namespace_path(name, &[]), None)
        .await
    {
        Ok(_) => put_json(client, &namespace_path(&temporary, &[]), &attributes).await,
        Err(cause) => Err(cause.into()),
    };
    renamed.map_err(|cause| {
        format!("{cause} (the new definitions are in the namespace {temporary})").into()
    })
}

/// Adds missing items to an existing namespace. With `prefer_new`, also replaces existing items.
async fn merge_namespace(
    client: &Client,
    name: &str,
    current: &Value,
    new: &Value,
    prefer_new: bool,
) -> Result<(), CommandError> {
    let differs = |old: &Value, new: &Value| {
        let keys = ["prefix", "properties_target"];
        keys.into_iter().any(|key| old.get(key) != new.get(key))
    };
    let mut unprotected = false;
    for new in objects_in_json_array(&new["resource_type_associations"]) {
        let item = text(&new["name"]);
        match find_json_object_by_name(&current["resource_type_associations"], item) {
            Some(old) if prefer_new && differs(old, new) => {
                // An association cannot be updated, so delete and recreate it. Deleting needs an unprotected namespace.
                if !unprotected {
                    unprotect_namespace(client, name, current).await?;
                    unprotected = true;
                }
                let path = namespace_path(name, &["resource_types", item]);
                client.change(Method::DELETE, &path, None).await?;
            }
            Some(_) => continue,
            None => {}
        }
        post_json(client, &namespace_path(name, &["resource_types"]), new).await?;
    }

    for new in objects_in_json_array(&new["objects"]) {
        let item = text(&new["name"]);
        match find_json_object_by_name(&current["objects"], item) {
            Some(_) if prefer_new => {
                put_json(client, &namespace_path(name, &["objects", item]), new).await?
            }
            Some(_) => {}
            None => post_json(client, &namespace_path(name, &["objects"]), new).await?,
        }
    }

    for (item, definition) in new["properties"].as_object().into_iter().flatten() {
        let item = item.as_str();
        let mut new = Value::Object(definition.as_object().cloned().unwrap_or_default());
        new["name"] = item.into();
        match current["properties"].get(item) {
            Some(_) if prefer_new => {
                put_json(client, &namespace_path(name, &["properties", item]), &new).await?
            }
            Some(_) => {}
            None => post_json(client, &namespace_path(name, &["properties"]), &new).await?,
        }
    }

    let missing: Value = objects_in_json_array(&new["tags"])
        .map(|tag| text(&tag["name"]))
        .filter(|tag| find_json_object_by_name(&current["tags"], tag).is_none())
        .map(|tag| json!({"name": tag}))
        .collect();
    let tags = namespace_path(name, &["tags"]);
    let response = client.call(Method::POST, &tags, |request| {
        let body = json!({"tags": missing});
        request.header("x-openstack-append", "true").json(&body)
    });
    response.await?.json()?;

    if prefer_new {
        let attributes = namespace_attributes_keeping_owner(new, current);
        put_json(client, &namespace_path(name, &[]), &attributes).await?;
    }
    Ok(())
}

async fn post_json(client: &Client, path: &str, body: &Value) -> Result<(), CommandError> {
    client.change(Method::POST, path, Some(body)).await?;
    Ok(())
}

async fn put_json(client: &Client, path: &str, body: &Value) -> Result<(), CommandError> {
    client.change(Method::PUT, path, Some(body)).await?;
    Ok(())
}

/// Clears a namespace's `protected` flag, so that it or its items can be deleted.
async fn unprotect_namespace(
    client: &Client,
    name: &str,
    current: &Value,
) -> Result<(), CommandError> {
    if current["protected"] != true {
        return Ok(());
    }
    let mut attributes = namespace_attributes(current);
    attributes["protected"] = false.into();
    put_json(client, &namespace_path(name, &[]), &attributes).await
}

/// Returns a namespace's own attributes, without the items it contains.
fn namespace_attributes(namespace: &Value) -> Value {
    let names = [
        "namespace",
        "display_name",
        "description",
        "visibility",
        "protected",
        "owner",
    ];
    let attribute = |name: &str| Some((name.to_owned(), namespace.get(name)?.clone()));
    Value::Object(names.into_iter().filter_map(attribute).collect())
}

/// Returns the attributes with which namespace `new` replaces the existing `current`. The owner is kept if `new` has
/// none.
fn namespace_attributes_keeping_owner(new: &Value, current: &Value) -> Value {
    let mut attributes = namespace_attributes(new);
    attributes["owner"] = new.get("owner").unwrap_or(&current["owner"]).clone();
    attributes
}

/// Iterates over the objects in a JSON array.
fn objects_in_json_array(list: &Value) -> impl Iterator<Item = &Value> {
    items(list).filter(|item| item.is_object())
}

fn find_json_object_by_name<'a>(list: &'a Value, name: &str) -> Option<&'a Value> {
    objects_in_json_array(list).find(|item| text(&item["name"]) == name)
}
