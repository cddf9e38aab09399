//! Decides which events a successful change of metadata definitions has. As in Glance, definitions that are removed
//! together, or with their namespace, have no events of their own.

use glimpse_model::metadef::{Definition, Kind, MetadefCommand};
use glimpse_replication::Fault;
use serde_json::Value;

use super::{Change, MetadefChange, MetadefView};
use crate::events::{batch::EventBatch, metadef_payloads};

/// Adds the events of a command. `view` shows the state before the `changes`.
pub(super) fn add_metadef_events(
    events: &mut EventBatch<'_>,
    view: &dyn MetadefView,
    command: &MetadefCommand,
    changes: &[Change],
) -> Result<(), Fault> {
    // Every command ends with the change of its namespace.
    let (namespace, old_name) = match changes.last() {
        Some(Change::Metadef(MetadefChange::PutNamespace { renamed, after })) => {
            (&**after, renamed.as_deref())
        }
        Some(Change::Metadef(MetadefChange::RemoveNamespace(namespace))) => (&**namespace, None),
        Some(_) | None => return Ok(()),
    };
    let name = namespace.attributes.name.as_str();

    let action = match command {
        MetadefCommand::CreateNamespace { .. } => Some("create"),
        MetadefCommand::UpdateNamespace { .. } => Some("update"),
        MetadefCommand::DeleteNamespace { .. } => Some("delete"),
        MetadefCommand::ClearDefinitions { kind, .. } => match kind {
            Kind::Object => Some("delete_objects"),
            Kind::Property => Some("delete_properties"),
            Kind::Tag => Some("delete_tags"),
            Kind::ResourceType => None,
        },
        MetadefCommand::AddDefinition { .. }
        | MetadefCommand::AddDefinitions { .. }
        | MetadefCommand::UpdateDefinition { .. }
        | MetadefCommand::RemoveDefinition { .. } => None,
    };
    if let Some(action) = action {
        let payload = metadef_payloads::namespace_event_payload(
            namespace,
            old_name.unwrap_or(name),
            events.now,
        );
        events.add(&format!("metadef_namespace.{action}"), None, payload)?;
    }

    let mut add = |action: &str, kind: Kind, definition: &Definition, old_name: &str| {
        let mut payload = metadef_payloads::metadef_definition_event_payload(
            name, kind, definition, old_name, events.now,
        );
        // Glance reads a deleted object from its database, where an absent list is empty.
        if action == "delete"
            && let Some(required) = payload.get_mut("required").filter(|value| value.is_null())
        {
            *required = Value::Array(Vec::new());
        }
        let event_type = format!("{}.{action}", metadef_event_type_prefix(kind));
        events.add(&event_type, None, payload)
    };

    if let MetadefCommand::RemoveDefinition { id, kind, name, .. } = command
        && let Some(removed) = view.definition(*id, *kind, name)?
    {
        add("delete", *kind, &removed, name)?;
    }
    for change in changes {
        let Change::Metadef(MetadefChange::PutDefinition(_, kind, definition)) = change else {
            continue;
        };
        let MetadefCommand::UpdateDefinition { name, .. } = command else {
            add("create", *kind, definition, &definition.name)?;
            continue;
        };
        // The API cannot update a resource type association, so there is no such event.
        if *kind != Kind::ResourceType {
            add("update", *kind, definition, name)?;
        }
    }
    Ok(())
}

/// Returns the part before the dot in the event types of a kind of definition.
const fn metadef_event_type_prefix(kind: Kind) -> &'static str {
    match kind {
        Kind::ResourceType => "metadef_resource_type",
        Kind::Property => "metadef_property",
        Kind::Object => "metadef_object",
        Kind::Tag => "metadef_tag",
    }
}
