//! Reads and updates the tables that store metadata definitions.

use glimpse_model::metadef::{Definition, Kind, Namespace, NamespaceId, ResourceType};
use glimpse_replication::Fault;

use crate::{
    encoding::{append_checksum, fault, verify_checksum},
    machine::{MetadefChange, MetadefView},
    state::State,
    tables::{DEFINITIONS, NAMES, NAMESPACES, RESOURCE_TYPES},
};

impl MetadefView for State {
    fn namespace_named(&self, name: &str) -> Result<Option<NamespaceId>, Fault> {
        let Some(value) = self.row(NAMES, name.as_bytes())? else {
            return Ok(None);
        };
        let id = verify_checksum(NAMES.read_context, &value)?;
        let id = id.try_into().map_err(fault(NAMES.read_context))?;
        Ok(Some(NamespaceId(u128::from_be_bytes(id))))
    }

    fn namespace(&self, id: NamespaceId) -> Result<Option<Namespace>, Fault> {
        self.decoded_row(NAMESPACES, &id.0.to_be_bytes())
    }

    fn namespace_count(&self) -> Result<u64, Fault> {
        self.count(NAMESPACES)
    }

    fn definition(
        &self,
        id: NamespaceId,
        kind: Kind,
        name: &str,
    ) -> Result<Option<Definition>, Fault> {
        self.decoded_row(DEFINITIONS, &metadef_definition_table_key(id, kind, name))
    }

    fn definitions(&self, id: NamespaceId, kind: Kind) -> Result<Vec<Definition>, Fault> {
        self.scan_prefix(DEFINITIONS, &metadef_definition_table_key(id, kind, ""))
    }

    fn resource_type(&self, name: &str) -> Result<Option<ResourceType>, Fault> {
        self.decoded_row(RESOURCE_TYPES, name.as_bytes())
    }

    fn resource_type_count(&self) -> Result<u64, Fault> {
        self.count(RESOURCE_TYPES)
    }
}

impl State {
    /// Applies a change to the metadata definition tables.
    pub(crate) fn apply_metadef_change(&mut self, change: MetadefChange) -> Result<(), Fault> {
        match change {
            MetadefChange::PutNamespace { renamed, after } => {
                if let Some(name) = renamed {
                    self.put_row(NAMES, name.as_bytes(), None);
                }
                let id = after.id.0.to_be_bytes();
                let name = after.attributes.name.as_bytes();
                self.put_row(NAMES, name, Some(append_checksum(id.to_vec())));
                self.put_encoded_row(NAMESPACES, &id, &*after)?;
            }

            MetadefChange::RemoveNamespace(namespace) => {
                // A mirror receives database records in any order, so the name may already belong to another namespace.
                if self.namespace_named(&namespace.attributes.name)? == Some(namespace.id) {
                    self.put_row(NAMES, namespace.attributes.name.as_bytes(), None);
                }
                self.put_row(NAMESPACES, &namespace.id.0.to_be_bytes(), None);
                for kind in Kind::ALL {
                    for definition in self.definitions(namespace.id, kind)? {
                        let key =
                            metadef_definition_table_key(namespace.id, kind, &definition.name);
                        self.put_row(DEFINITIONS, &key, None);
                    }
                }
            }

            MetadefChange::PutDefinition(id, kind, definition) => {
                let key = metadef_definition_table_key(id, kind, &definition.name);
                self.put_encoded_row(DEFINITIONS, &key, &definition)?;
            }
            MetadefChange::RemoveDefinition(id, kind, name) => {
                self.put_row(
                    DEFINITIONS,
                    &metadef_definition_table_key(id, kind, &name),
                    None,
                );
            }

            MetadefChange::PutResourceType(resource_type) => {
                let key = resource_type.name.as_bytes();
                self.put_encoded_row(RESOURCE_TYPES, key, &resource_type)?;
            }
        }

        Ok(())
    }
}

fn metadef_definition_table_key(id: NamespaceId, kind: Kind, name: &str) -> Vec<u8> {
    [&id.0.to_be_bytes()[..], &[kind as u8], name.as_bytes()].concat()
}
