//! Maps metadata definitions between Glance's rows and registry records.
//!
//! The inbox does not say which rows another writer has changed, so all of them are read then. A node's own write reads
//! only the namespaces that it changes. Namespaces are matched by name.
//!
//! Reading takes no row locks: Glance changes these rows in many separate transactions, and would not retry one that
//! failed on a lock conflict.

use std::collections::BTreeMap;

use glimpse_base::Timestamp;
use glimpse_model::metadef::{
    Definition, Kind, Namespace, NamespaceAttributes, NamespaceId, ResourceType,
};
use glimpse_registry::{
    mirror::Draft,
    record::{Key, Record},
};
use serde_json::{Map, Value};

use super::columns::{Inconsistencies, escape_non_ascii, parse_json_object};
use crate::{
    connection::Connection,
    error::{Error, Result},
    times::restore_subsecond_precision,
    value::{Cell, Row, cells, sql_placeholders},
};

const TIMES: &str = "CAST(d.created_at AS CHAR), CAST(d.updated_at AS CHAR)";

/// Returns the table for a kind of definition, and the columns that hold the definition's body.
const fn metadef_table_and_columns(kind: Kind) -> (&'static str, &'static [&'static str]) {
    match kind {
        Kind::ResourceType => (
            "metadef_namespace_resource_types",
            &["prefix", "properties_target"],
        ),
        Kind::Property => ("metadef_properties", &["json_schema"]),
        Kind::Object => (
            "metadef_objects",
            &["description", "required", "json_schema"],
        ),
        Kind::Tag => ("metadef_tags", &[]),
    }
}

/// Splits a definition's JSON body into the values of its table's body columns.
fn metadef_json_to_columns(kind: Kind, body: &str) -> Vec<Option<String>> {
    let body = parse_json_object(body).unwrap_or_default();
    let text = |name: &str| body.get(name).and_then(Value::as_str).map(str::to_owned);
    let json = |value: Value| Some(escape_non_ascii(&value.to_string()));
    match kind {
        Kind::ResourceType => vec![text("prefix"), text("properties_target")],
        Kind::Property => vec![json(Value::Object(body))],
        Kind::Object => {
            let required = body.get("required").and_then(Value::as_array);
            let names = required.into_iter().flatten();
            let required: Vec<_> = names.filter_map(Value::as_str).collect();
            let required = Some(required.join(",")).filter(|names| !names.is_empty());
            let properties = body.get("properties").cloned();
            let properties = json(properties.unwrap_or(Map::new().into()));
            vec![text("description"), required, properties]
        }
        Kind::Tag => Vec::new(),
    }
}

/// Builds a definition's JSON body from its body columns. Returns `None` if a column contains malformed JSON.
fn metadef_columns_to_json(kind: Kind, columns: &[Option<String>]) -> Option<String> {
    let mut body = Map::new();
    for (name, value) in metadef_table_and_columns(kind).1.iter().zip(columns) {
        let Some(value) = value else { continue };
        let (name, value) = match (kind, *name) {
            (Kind::Property, _) => {
                return Some(Value::Object(parse_json_object(value)?).to_string());
            }
            (_, "json_schema") => ("properties", Value::Object(parse_json_object(value)?)),
            (_, "required") if value.is_empty() => continue,
            (_, "required") => ("required", value.split(',').collect()),
            (_, name) => (name, value.as_str().into()),
        };
        body.insert(name.to_owned(), value);
    }
    Some(Value::Object(body).to_string())
}

/// Metadata definitions as loaded from Glance's rows. They still lack the IDs and versions that the registry
/// assigns.
#[derive(Default)]
pub(super) struct MetadefRows {
    types: Vec<ResourceType>,
    /// The namespaces with their definitions, keyed by row ID.
    namespaces: BTreeMap<i64, (Namespace, Vec<(Kind, Definition)>)>,
    inconsistencies: Inconsistencies,
}

fn read_created_and_updated_times(row: &mut Row) -> (Timestamp, Timestamp) {
    let created_at = row.time().unwrap_or_default();
    (created_at, row.time().unwrap_or(Timestamp::NEVER))
}

/// Returns a `WHERE` clause that `column` has one of `values`, or no clause if they are `None`.
fn where_in_clause(column: &str, values: Option<&[Cell]>) -> String {
    match values {
        None => String::new(),
        Some([]) => " WHERE 1 = 0".to_owned(),
        Some(values) => format!(" WHERE {column} IN ({})", sql_placeholders(values.len())),
    }
}

/// Loads all resource types, and the namespaces that `only` names, or else all of them.
pub(super) async fn load_metadef_rows(
    db: &mut Connection,
    only: Option<&[String]>,
) -> Result<MetadefRows> {
    let mut rows = MetadefRows::default();
    let names: Option<Vec<Cell>> =
        only.map(|names| names.iter().cloned().map(Cell::from).collect());
    let condition = where_in_clause("namespace", names.as_deref());
    let sql = format!(
        "SELECT id, {TIMES}, namespace, display_name, description, visibility, protected, owner FROM metadef_namespaces d{condition}"
    );
    for mut row in db.query(&sql, &names.unwrap_or_default()).await? {
        let id = row.number();
        let (created_at, updated_at) = read_created_and_updated_times(&mut row);
        let namespace = Namespace {
            id: NamespaceId(rand::random()),
            version: 0,
            attributes: NamespaceAttributes {
                name: row.text_or_empty(),
                display_name: row.text(),
                description: row.text(),
                public: row.text_or_empty() == "public",
                protected: row.flag(),
                owner: row.text(),
            },
            created_at,
            updated_at,
            definitions: 0,
            bytes: 0,
        };
        rows.namespaces.insert(id, (namespace, Vec::new()));
    }

    let sql = format!("SELECT {TIMES}, name FROM metadef_resource_types d");
    for mut row in db.query(&sql, &[]).await? {
        let (created_at, updated_at) = read_created_and_updated_times(&mut row);
        rows.types.push(ResourceType {
            name: row.text_or_empty(),
            created_at,
            updated_at,
        });
    }

    let ids: Option<Vec<Cell>> =
        only.map(|_| rows.namespaces.keys().copied().map(Cell::from).collect());
    for kind in Kind::ALL {
        load_metadef_definition_rows(db, kind, ids.as_deref(), &mut rows).await?;
    }
    Ok(rows)
}

async fn load_metadef_definition_rows(
    db: &mut Connection,
    kind: Kind,
    namespace_ids: Option<&[Cell]>,
    rows: &mut MetadefRows,
) -> Result<()> {
    let (table, names) = metadef_table_and_columns(kind);
    let join = if kind == Kind::ResourceType {
        " JOIN metadef_resource_types t ON t.id = resource_type_id"
    } else {
        ""
    };
    let wanted = [&["namespace_id", "id", TIMES, "name"], names].concat();
    let condition = where_in_clause("namespace_id", namespace_ids);
    let sql = format!(
        "SELECT {} FROM {table} d{join}{condition}",
        wanted.join(", ")
    );
    for mut row in db.query(&sql, namespace_ids.unwrap_or_default()).await? {
        let (namespace_id, position): (i64, u32) = (row.number(), row.number());
        let (created_at, updated_at) = read_created_and_updated_times(&mut row);
        let name = row.text_or_empty();
        let values: Vec<_> = names.iter().map(|_| row.text()).collect();
        let body = metadef_columns_to_json(kind, &values).unwrap_or_else(|| {
            (rows.inconsistencies).push(format!(
                "{table}, id {position}, has a json_schema that is not a JSON object"
            ));
            "{}".to_owned()
        });
        let definition = Definition {
            name,
            body,
            version: 0,
            position,
            created_at,
            updated_at,
        };
        if let Some((_, definitions)) = rows.namespaces.get_mut(&namespace_id) {
            definitions.push((kind, definition));
        }
    }
    Ok(())
}

/// Returns the new value of every record whose rows [`load_metadef_rows`] has looked for with the same `only`. Deletions
/// come first.
pub(super) fn build_metadef_records(
    rows: &MetadefRows,
    only: Option<&[String]>,
    draft: &Draft,
    flaws: &mut Inconsistencies,
) -> Result<Vec<(Key, Option<Record>)>> {
    flaws.extend(rows.inconsistencies.iter().cloned());
    let view = draft.view();
    let mut records = Vec::new();
    let types = view.resource_types()?;
    let mut namespaces = Vec::new();
    match only {
        Some(names) => {
            for name in names {
                namespaces.extend(view.namespace(name)?);
            }
        }
        None => namespaces = view.namespaces()?,
    }

    let exists = |name: &str| {
        rows.namespaces
            .values()
            .any(|(namespace, _)| namespace.attributes.name == name)
    };
    for removed in namespaces
        .iter()
        .filter(|namespace| !exists(&namespace.attributes.name))
    {
        records.push((Key::Namespace(removed.id), None));
    }
    let has_row = |name: &str| rows.types.iter().any(|row| row.name == name);
    for removed in types
        .iter()
        .filter(|resource_type| !has_row(&resource_type.name))
    {
        records.push((Key::ResourceType(removed.name.clone()), None));
    }

    for row in &rows.types {
        let known = types.iter().find(|known| known.name == row.name);
        let record = ResourceType {
            name: row.name.clone(),
            created_at: restore_subsecond_precision(
                row.created_at,
                known.map(|known| known.created_at),
            ),
            updated_at: restore_subsecond_precision(
                row.updated_at,
                known.map(|known| known.updated_at),
            ),
        };
        let key = Key::ResourceType(row.name.clone());
        records.push((key, Some(Record::ResourceType(record))));
    }

    for (row, definitions) in rows.namespaces.values() {
        let known = view.namespace(&row.attributes.name)?;
        let key = Key::Namespace(known.map_or(row.id, |known| known.id));
        let known = draft.record(&key)?;
        let known = known.as_ref().and_then(Record::namespace);
        let record = build_namespace_record(row.clone(), definitions.clone(), known);
        records.push((key, Some(record)));
    }
    Ok(records)
}

/// Builds a namespace record from its rows. Data that rows cannot hold, such as IDs, versions and fractions of a
/// second, is taken from `known`.
fn build_namespace_record(
    mut namespace: Namespace,
    mut definitions: Vec<(Kind, Definition)>,
    known: Option<(&Namespace, &[(Kind, Definition)])>,
) -> Record {
    if let Some((known, _)) = known {
        (namespace.id, namespace.version) = (known.id, known.version);
        namespace.created_at =
            restore_subsecond_precision(namespace.created_at, Some(known.created_at));
        namespace.updated_at =
            restore_subsecond_precision(namespace.updated_at, Some(known.updated_at));
        // The owner column cannot be null, so a missing owner is stored as an empty string.
        if known.attributes.owner.is_none() {
            namespace.attributes.owner.take_if(|owner| owner.is_empty());
        }
    }
    let before = known.iter().flat_map(|(_, definitions)| *definitions);
    let before: BTreeMap<_, _> = before
        .map(|(kind, definition)| ((*kind, definition.name.as_str()), definition))
        .collect();
    for (kind, row) in &mut definitions {
        if let Some(known) = before.get(&(*kind, row.name.as_str())) {
            (row.version, row.position) = (known.version, known.position);
            row.created_at = restore_subsecond_precision(row.created_at, Some(known.created_at));
            row.updated_at = restore_subsecond_precision(row.updated_at, Some(known.updated_at));
            if metadef_json_to_columns(*kind, &row.body)
                == metadef_json_to_columns(*kind, &known.body)
            {
                row.body.clone_from(&known.body);
            }
        }
        namespace.definitions += 1;
        namespace.bytes += (row.name.len() + row.body.len()) as u64;
    }
    definitions.sort_by(|a, b| (a.0, &a.1.name).cmp(&(b.0, &b.1.name)));
    Record::Namespace(Box::new(namespace), definitions)
}

/// Updates the rows of a namespace or resource type from the record `before` to `after`. These tables have no soft
/// delete.
pub(super) async fn write_metadef_change(
    db: &mut Connection,
    before: Option<&Record>,
    after: Option<&Record>,
) -> Result<()> {
    if let Some(Record::ResourceType(resource_type)) = after.or(before) {
        let row = cells![
            db.timestamp_to_sql_value(resource_type.created_at),
            updated_at_sql_value(db, resource_type.updated_at),
            &*resource_type.name
        ];
        let (sql, values) = match (before, after) {
            (None, _) => (
                "INSERT INTO metadef_resource_types (created_at, updated_at, name, protected) VALUES (?, ?, ?, 0)",
                row,
            ),
            (_, None) => (
                "DELETE FROM metadef_resource_types WHERE name = ?",
                cells![&*resource_type.name],
            ),
            _ => (
                "UPDATE metadef_resource_types SET created_at = ?, updated_at = ? WHERE name = ?",
                row,
            ),
        };
        return db.execute(sql, &values).await.map(drop);
    }

    let [before, after] = [before, after].map(|record| record.and_then(Record::namespace));
    if let Some((namespace, _)) = after {
        write_namespace_row(db, before.map(|(known, _)| known), namespace).await?;
    }

    let Some((namespace, _)) = after.or(before) else {
        return Ok(());
    };
    let sql = "SELECT id FROM metadef_namespaces WHERE namespace = ?";
    let name = cells![&*namespace.attributes.name];
    let removed = || Error::Conflict("a namespace was deleted concurrently".to_owned());
    let row = db.query_row(sql, &name).await?;
    let id: i64 = row.ok_or_else(removed)?.number();

    if let Some((_, new)) = after {
        let old = before.map_or(&[][..], |(_, definitions)| definitions);
        return write_metadef_definition_rows(db, id, old, new).await;
    }

    for (table, _) in Kind::ALL.map(metadef_table_and_columns) {
        let sql = format!("DELETE FROM {table} WHERE namespace_id = ?");
        db.execute(&sql, &cells![id]).await?;
    }
    let sql = "DELETE FROM metadef_namespaces WHERE id = ?";
    db.execute(sql, &cells![id]).await.map(drop)
}

/// Returns the value for an `updated_at` column, or `None` if the item was never updated.
fn updated_at_sql_value(db: &Connection, at: Timestamp) -> Option<Cell> {
    (at != Timestamp::NEVER).then(|| db.timestamp_to_sql_value(at))
}

async fn write_namespace_row(
    db: &mut Connection,
    before: Option<&Namespace>,
    after: &Namespace,
) -> Result<()> {
    let attributes = &after.attributes;
    let mut values = cells![
        &*attributes.name,
        attributes.display_name.clone(),
        attributes.description.clone(),
        attributes.visibility(),
        attributes.protected,
        attributes.owner.clone().unwrap_or_default(),
        updated_at_sql_value(db, after.updated_at),
    ];
    let Some(before) = before else {
        values.push(db.timestamp_to_sql_value(after.created_at));
        let head = "INSERT INTO metadef_namespaces \
                    (namespace, display_name, description, visibility, protected, owner, updated_at, created_at)";
        return db.insert(head, [values], "").await;
    };
    values.push(before.attributes.name.as_str().into());
    let sql = "UPDATE metadef_namespaces SET namespace = ?, display_name = ?, description = ?, visibility = ?, protected = ?, \
               owner = ?, updated_at = ? WHERE namespace = ?";
    db.execute(sql, &values).await.map(drop)
}

async fn write_metadef_definition_rows(
    db: &mut Connection,
    namespace: i64,
    before: &[(Kind, Definition)],
    after: &[(Kind, Definition)],
) -> Result<()> {
    // The column that identifies a row within its namespace, and the SQL expression that computes its value from a
    // name.
    let key_column = |kind| {
        if kind == Kind::ResourceType {
            (
                "resource_type_id",
                "(SELECT id FROM metadef_resource_types WHERE name = ?)",
            )
        } else {
            ("name", "?")
        }
    };
    let (old, new) = (index_definitions(before), index_definitions(after));

    for (kind, removed) in before {
        if new.contains_key(&(*kind, removed.name.as_str())) {
            continue;
        }
        let (table, _) = metadef_table_and_columns(*kind);
        let (column, name) = key_column(*kind);
        let sql = format!("DELETE FROM {table} WHERE namespace_id = ? AND {column} = {name}");
        db.execute(&sql, &cells![namespace, &*removed.name]).await?;
    }

    let mut in_order = Vec::from_iter(after);
    in_order.sort_by_key(|(_, definition)| (definition.created_at, definition.position));
    let mut new_rows = BTreeMap::<String, Vec<Vec<Cell>>>::new();
    for (kind, definition) in in_order {
        let known = old.get(&(*kind, definition.name.as_str())).copied();
        if known == Some(definition) {
            continue;
        }

        let (table, names) = metadef_table_and_columns(*kind);
        let (column, name) = key_column(*kind);
        let names = [names, &["created_at", "updated_at"]].concat();
        let body = metadef_json_to_columns(*kind, &definition.body);
        let mut values: Vec<Cell> = body.into_iter().map(Cell::from).collect();
        values.extend(cells![
            db.timestamp_to_sql_value(definition.created_at),
            updated_at_sql_value(db, definition.updated_at),
            namespace,
            &*definition.name
        ]);

        if known.is_some() {
            let set = names.join(" = ?, ");
            let sql = format!(
                "UPDATE {table} SET {set} = ? WHERE namespace_id = ? AND {column} = {name}"
            );
            db.execute(&sql, &values).await?;
            continue;
        }
        let head = format!(
            "INSERT INTO {table} ({}, namespace_id, {column})",
            names.join(", ")
        );
        if *kind == Kind::ResourceType {
            // Its last value is a subquery, which `Connection::insert` cannot express.
            let placeholders = sql_placeholders(names.len() + 1);
            let sql = format!("{head} VALUES ({placeholders}, {name})");
            db.execute(&sql, &values).await?;
        } else {
            new_rows.entry(head).or_default().push(values);
        }
    }

    for (head, rows) in new_rows {
        db.insert(&head, rows, "").await?;
    }
    Ok(())
}

fn index_definitions(all: &[(Kind, Definition)]) -> BTreeMap<(Kind, &str), &Definition> {
    let entries = all
        .iter()
        .map(|(kind, definition)| ((*kind, definition.name.as_str()), definition));
    entries.collect()
}
