//! Exports namespaces to files that both Glimpse and Glance can load.

use std::{collections::BTreeSet, io::Write as _, path::Path};

use glimpse_base::whole_file::{self, IfExists, ORDINARY};
use glimpse_client::Client;
use serde_json::{Map, Value};

use super::{NamespaceResult, READ_ONLY, namespace_path};
use crate::output::CommandError;

/// Writes each namespace that is visible to the caller to its own file.
pub(super) async fn export_namespaces(
    client: &Client,
    directory: &Path,
) -> Result<Vec<NamespaceResult>, CommandError> {
    if !directory.is_dir() {
        return Err(format!("{}: no such directory", directory.display()).into());
    }
    let mut lines = Vec::new();
    let mut taken = BTreeSet::new();
    for name in list_namespace_names(client).await? {
        let file = directory.join(unique_file_name(&name, &mut taken));
        let written = match client.find(&namespace_path(&name, &[])).await? {
            Some(Value::Object(namespace)) => write_namespace_file(&file, namespace),
            Some(_) => Err("the response is not a JSON object".into()),
            // The namespace was deleted after it was listed.
            None => continue,
        };
        let outcome = written.map(|()| "written");
        lines.push(NamespaceResult::new(&file, name, outcome));
    }
    Ok(lines)
}

/// Lists the names of all namespaces.
async fn list_namespace_names(client: &Client) -> Result<Vec<String>, CommandError> {
    let first = "/v2/metadefs/namespaces?sort_key=namespace&sort_dir=asc";
    let all = client.list(first, "namespaces", usize::MAX).await?;
    let names = all.iter().filter_map(|one| one["namespace"].as_str());
    Ok(names.map(str::to_owned).collect())
}

/// Picks a safe, unique file name for a namespace.
fn unique_file_name(namespace: &str, taken: &mut BTreeSet<String>) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let stem: String = namespace
        .trim_start_matches('.')
        .chars()
        .map(|c| if plain(c) { c } else { '_' })
        .collect();
    let mut name = format!("{stem}.json");
    let mut number = 2;
    // Compare names in lower case, because some file systems are case-insensitive.
    while !taken.insert(name.to_ascii_lowercase()) {
        name = format!("{stem}-{number}.json");
        number += 1;
    }
    name
}

/// Writes a namespace to a file atomically, without its server-generated fields.
fn write_namespace_file(
    file: &Path,
    mut namespace: Map<String, Value>,
) -> Result<(), CommandError> {
    namespace.retain(|name, _| !READ_ONLY.contains(&name.as_str()));
    for part in ["objects", "resource_type_associations"] {
        let items = namespace.get_mut(part).and_then(Value::as_array_mut);
        for item in items.into_iter().flatten().filter_map(Value::as_object_mut) {
            item.retain(|name, _| !READ_ONLY.contains(&name.as_str()));
        }
    }
    // The API lists tags newest first, so reverse them into creation order.
    if let Some(tags) = namespace.get_mut("tags").and_then(Value::as_array_mut) {
        tags.reverse();
    }
    let text = serde_json::to_string_pretty(&namespace).map_err(|cause| cause.to_string())?;
    whole_file::write(file, ORDINARY, IfExists::Replace, |out| {
        writeln!(out, "{text}")
    })
    .map_err(|cause| cause.to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitized_file_names_are_unique() {
        let mut taken = BTreeSet::new();
        for (namespace, file) in [
            ("OS::Compute::Quota", "OS__Compute__Quota.json"),
            ("os::compute::quota", "os__compute__quota-2.json"),
            ("OS//Compute::Quota", "OS__Compute__Quota-3.json"),
            ("../é", "__.json"),
        ] {
            assert_eq!(unique_file_name(namespace, &mut taken), file);
        }
    }
}
