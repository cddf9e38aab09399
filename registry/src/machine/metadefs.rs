//! Applies the commands that change metadata definitions.
//!
//! Every change to a definition gives its namespace a new version, so that version covers everything a client can read
//! in the namespace.

use std::collections::BTreeSet;

use glimpse_model::{
    image::Version,
    metadef::{
        Definition, Kind, MetadefBounds, MetadefCommand, Namespace, NamespaceAttributes,
        NamespaceId, NewDefinition, ResourceType,
    },
};
use glimpse_replication::Fault;

use super::{
    Change, CommandContext, Decision, StateView, check_count_limit, check_expected_version,
};
use crate::outcome::{CountedThing, Outcome, Rejection};

/// The state machine's read access to the metadata definitions.
pub trait MetadefView {
    /// Returns the id of the namespace with this name.
    fn namespace_named(&self, name: &str) -> Result<Option<NamespaceId>, Fault>;
    /// Returns the namespace with this id.
    fn namespace(&self, id: NamespaceId) -> Result<Option<Namespace>, Fault>;
    /// Returns the number of namespaces.
    fn namespace_count(&self) -> Result<u64, Fault>;
    /// Returns the definition with this kind and name in a namespace.
    fn definition(
        &self,
        id: NamespaceId,
        kind: Kind,
        name: &str,
    ) -> Result<Option<Definition>, Fault>;
    /// Returns a namespace's definitions of one kind, ordered by name.
    fn definitions(&self, id: NamespaceId, kind: Kind) -> Result<Vec<Definition>, Fault>;
    /// Returns the resource type with this name.
    fn resource_type(&self, name: &str) -> Result<Option<ResourceType>, Fault>;
    /// Returns the number of resource types.
    fn resource_type_count(&self) -> Result<u64, Fault>;
}

/// One change to the metadata definitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MetadefChange {
    /// Creates or replaces a namespace.
    PutNamespace {
        /// The previous name, if the namespace was renamed.
        renamed: Option<String>,
        /// The new namespace record.
        after: Box<Namespace>,
    },
    /// Removes a namespace and everything in it.
    RemoveNamespace(Box<Namespace>),
    /// Creates or replaces a definition.
    PutDefinition(NamespaceId, Kind, Definition),
    /// Removes a definition.
    RemoveDefinition(NamespaceId, Kind, String),
    /// Creates a resource type.
    PutResourceType(ResourceType),
}

impl<V: StateView> CommandContext<'_, V> {
    pub(super) fn apply_metadef(&mut self, command: &MetadefCommand) -> Decision {
        match command {
            MetadefCommand::CreateNamespace {
                id,
                attributes,
                definitions,
                bounds,
            } => self.create_namespace(*id, attributes, definitions, bounds),
            MetadefCommand::UpdateNamespace {
                id,
                expected,
                attributes,
            } => self.update_namespace(*id, *expected, attributes),
            MetadefCommand::DeleteNamespace { id, expected } => {
                let namespace = self.require_namespace(*id)?;
                check_expected_version(*expected, namespace.version)?;
                check_namespace_unprotected(&namespace)?;
                self.push_metadef_change(MetadefChange::RemoveNamespace(Box::new(namespace)));
                Ok(Outcome::Done)
            }

            MetadefCommand::AddDefinition {
                id,
                definition,
                bounds,
            } => {
                let mut namespace = self.require_namespace(*id)?;
                let added = std::slice::from_ref(definition);
                self.add_definitions(&mut namespace, None, added, bounds)?;
                self.bump_namespace_version(namespace);
                let created = self.new_definition(definition, 0);
                Ok(Outcome::Definition(*id, definition.kind, Box::new(created)))
            }
            MetadefCommand::AddDefinitions {
                id,
                replace,
                definitions,
                bounds,
            } => {
                let mut namespace = self.require_namespace(*id)?;
                if let Some(kind) = *replace {
                    self.remove_definitions(&mut namespace, kind)?;
                }
                self.add_definitions(&mut namespace, *replace, definitions, bounds)?;
                self.bump_namespace_version(namespace);
                Ok(Outcome::Done)
            }

            MetadefCommand::UpdateDefinition {
                id,
                name,
                expected,
                definition,
                bounds,
            } => self.update_definition(*id, name, *expected, definition, bounds),

            MetadefCommand::RemoveDefinition {
                id,
                kind,
                name,
                expected,
            } => {
                let mut namespace = self.require_namespace(*id)?;
                let definition = self.require_definition(*id, *kind, name)?;
                check_expected_version(*expected, definition.version)?;
                check_namespace_unprotected(&namespace)?;
                self.remove_definition(&mut namespace, *kind, definition);
                self.bump_namespace_version(namespace);
                Ok(Outcome::Done)
            }
            MetadefCommand::ClearDefinitions { id, kind } => {
                let mut namespace = self.require_namespace(*id)?;
                check_namespace_unprotected(&namespace)?;
                self.remove_definitions(&mut namespace, *kind)?;
                self.bump_namespace_version(namespace);
                Ok(Outcome::Done)
            }
        }
    }

    fn create_namespace(
        &mut self,
        id: NamespaceId,
        attributes: &NamespaceAttributes,
        definitions: &[NewDefinition],
        bounds: &MetadefBounds,
    ) -> Decision {
        let metadefs = self.view.metadefs();
        if metadefs.namespace(id)?.is_some() {
            return Err(Rejection::IdTaken.into());
        }
        if metadefs.namespace_named(&attributes.name)?.is_some() {
            return Err(Rejection::NamespaceExists.into());
        }
        let count = metadefs.namespace_count()? + 1;
        check_count_limit(CountedThing::Namespace, count, Some(bounds.namespaces))?;
        let mut namespace = Namespace {
            id,
            version: self.index,
            attributes: attributes.clone(),
            created_at: self.now,
            updated_at: self.now,
            definitions: 0,
            bytes: 0,
        };
        self.add_definitions(&mut namespace, None, definitions, bounds)?;
        self.put_namespace(None, namespace)
    }

    fn update_namespace(
        &mut self,
        id: NamespaceId,
        expected: Option<Version>,
        attributes: &NamespaceAttributes,
    ) -> Decision {
        let namespace = self.require_namespace(id)?;
        check_expected_version(expected, namespace.version)?;
        let renamed =
            (namespace.attributes.name != attributes.name).then_some(namespace.attributes.name);
        let taken = self.view.metadefs().namespace_named(&attributes.name)?;
        if renamed.is_some() && taken.is_some() {
            return Err(Rejection::NamespaceExists.into());
        }
        let after = Namespace {
            version: self.index,
            attributes: attributes.clone(),
            updated_at: self.now,
            ..namespace
        };
        self.put_namespace(renamed, after)
    }

    fn update_definition(
        &mut self,
        id: NamespaceId,
        name: &str,
        expected: Option<Version>,
        new: &NewDefinition,
        bounds: &MetadefBounds,
    ) -> Decision {
        let mut namespace = self.require_namespace(id)?;
        let before = self.require_definition(id, new.kind, name)?;
        check_expected_version(expected, before.version)?;
        if new.name != name && self.definition_exists(id, new.kind, &new.name)? {
            let name = new.name.clone();
            return Err(Rejection::DefinitionExists { name }.into());
        }
        let after = Definition {
            position: before.position,
            created_at: before.created_at,
            ..self.new_definition(new, 0)
        };
        self.remove_definition(&mut namespace, new.kind, before);
        self.put_definition(&mut namespace, new.kind, after.clone(), bounds)?;
        self.bump_namespace_version(namespace);
        Ok(Outcome::Definition(id, new.kind, Box::new(after)))
    }

    /// Adds definitions to a namespace. Existing definitions of the kind `removed` are being deleted by the same
    /// command, so their names do not conflict.
    fn add_definitions(
        &mut self,
        namespace: &mut Namespace,
        removed: Option<Kind>,
        definitions: &[NewDefinition],
        bounds: &MetadefBounds,
    ) -> Decision<()> {
        let mut added = BTreeSet::new();
        let mut types = self.view.metadefs().resource_type_count()?;
        for (new, position) in definitions.iter().zip(0..) {
            let known = removed != Some(new.kind)
                && self.definition_exists(namespace.id, new.kind, &new.name)?;
            if known || !added.insert((new.kind, new.name.as_str())) {
                let name = new.name.clone();
                return Err(Rejection::DefinitionExists { name }.into());
            }
            let unknown_type = new.kind == Kind::ResourceType
                && self.view.metadefs().resource_type(&new.name)?.is_none();
            if unknown_type {
                types += 1;
                check_count_limit(
                    CountedThing::ResourceType,
                    types,
                    Some(bounds.resource_types),
                )?;
                self.push_metadef_change(MetadefChange::PutResourceType(ResourceType {
                    name: new.name.clone(),
                    created_at: self.now,
                    updated_at: self.now,
                }));
            }
            let definition = self.new_definition(new, position);
            self.put_definition(namespace, new.kind, definition, bounds)?;
        }
        Ok(())
    }

    fn put_definition(
        &mut self,
        namespace: &mut Namespace,
        kind: Kind,
        definition: Definition,
        bounds: &MetadefBounds,
    ) -> Decision<()> {
        namespace.definitions += 1;
        namespace.bytes = namespace.bytes.saturating_add(definition_size(&definition));
        let (count, bytes) = (namespace.definitions, namespace.bytes);
        check_count_limit(CountedThing::Definition, count, Some(bounds.definitions))?;
        check_count_limit(CountedThing::DefinitionByte, bytes, Some(bounds.bytes))?;
        self.push_metadef_change(MetadefChange::PutDefinition(namespace.id, kind, definition));
        Ok(())
    }

    fn remove_definition(&mut self, namespace: &mut Namespace, kind: Kind, definition: Definition) {
        namespace.definitions = namespace.definitions.saturating_sub(1);
        namespace.bytes = namespace.bytes.saturating_sub(definition_size(&definition));
        let removed = MetadefChange::RemoveDefinition(namespace.id, kind, definition.name);
        self.push_metadef_change(removed);
    }

    fn remove_definitions(&mut self, namespace: &mut Namespace, kind: Kind) -> Decision<()> {
        for definition in self.view.metadefs().definitions(namespace.id, kind)? {
            self.remove_definition(namespace, kind, definition);
        }
        Ok(())
    }

    fn new_definition(&self, new: &NewDefinition, position: u32) -> Definition {
        Definition {
            name: new.name.clone(),
            body: new.body.clone(),
            version: self.index,
            position,
            created_at: self.now,
            updated_at: self.now,
        }
    }

    /// Gives a namespace a new version after its contents have changed.
    fn bump_namespace_version(&mut self, namespace: Namespace) {
        self.push_metadef_change(MetadefChange::PutNamespace {
            renamed: None,
            after: Box::new(Namespace {
                version: self.index,
                ..namespace
            }),
        });
    }

    fn put_namespace(&mut self, renamed: Option<String>, after: Namespace) -> Decision {
        let after = Box::new(after);
        self.push_metadef_change(MetadefChange::PutNamespace {
            renamed,
            after: after.clone(),
        });
        Ok(Outcome::Namespace(after))
    }

    fn push_metadef_change(&mut self, change: MetadefChange) {
        self.changes.push(Change::Metadef(change));
    }

    fn require_namespace(&self, id: NamespaceId) -> Decision<Namespace> {
        let found = self.view.metadefs().namespace(id)?;
        Ok(found.ok_or(Rejection::NamespaceNotFound)?)
    }

    fn require_definition(&self, id: NamespaceId, kind: Kind, name: &str) -> Decision<Definition> {
        let found = self.view.metadefs().definition(id, kind, name)?;
        Ok(found.ok_or(Rejection::DefinitionNotFound)?)
    }

    fn definition_exists(&self, id: NamespaceId, kind: Kind, name: &str) -> Decision<bool> {
        Ok(self.view.metadefs().definition(id, kind, name)?.is_some())
    }
}

/// Returns the bytes that a definition counts toward its namespace's size limit.
fn definition_size(definition: &Definition) -> u64 {
    (definition.name.len() + definition.body.len()) as u64
}

fn check_namespace_unprotected(namespace: &Namespace) -> Decision<()> {
    if namespace.attributes.protected {
        Err(Rejection::NamespaceProtected.into())
    } else {
        Ok(())
    }
}
