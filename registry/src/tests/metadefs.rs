//! A simple model of the rules for metadata definitions. It keeps no running totals and recounts every time.

use std::collections::BTreeMap;

use glimpse_base::Timestamp;
use glimpse_model::{
    image::Version,
    metadef::{
        Definition, Kind, MetadefBounds, MetadefCommand, Namespace, NamespaceId, NewDefinition,
        ResourceType,
    },
};

use crate::{
    outcome::{CountedThing, Outcome, Rejection},
    testing::metadefs::NAMESPACES,
    view::View,
};

#[derive(Clone, Default)]
pub(super) struct Model {
    namespaces: BTreeMap<NamespaceId, Namespace>,
    definitions: BTreeMap<(NamespaceId, Kind, String), Definition>,
    types: BTreeMap<String, ResourceType>,
}

impl Model {
    /// Applies a command to the model. A rejection leaves the model unchanged.
    pub(super) fn run(
        &mut self,
        index: u64,
        now: Timestamp,
        command: &MetadefCommand,
    ) -> Result<Outcome, Rejection> {
        let mut after = self.clone();
        let outcome = after.evaluate(index, now, command)?;
        *self = after;
        Ok(outcome)
    }

    fn evaluate(
        &mut self,
        index: u64,
        now: Timestamp,
        command: &MetadefCommand,
    ) -> Result<Outcome, Rejection> {
        match command {
            MetadefCommand::CreateNamespace {
                id,
                attributes,
                definitions,
                bounds,
            } => {
                if self.namespaces.contains_key(id) {
                    return Err(Rejection::IdTaken);
                }
                self.check_name_free(&attributes.name)?;
                let count = self.namespaces.len() as u64 + 1;
                check_limit(CountedThing::Namespace, count, bounds.namespaces)?;
                let namespace = Namespace {
                    id: *id,
                    version: index,
                    attributes: attributes.clone(),
                    created_at: now,
                    updated_at: now,
                    definitions: 0,
                    bytes: 0,
                };
                self.namespaces.insert(*id, namespace);
                self.add(index, now, *id, definitions, bounds)?;
                Ok(self.bump_version(*id, index))
            }
            MetadefCommand::UpdateNamespace {
                id,
                expected,
                attributes,
            } => {
                let before = self.find(*id)?;
                check_version(*expected, before.version)?;
                if before.attributes.name != attributes.name {
                    self.check_name_free(&attributes.name)?;
                }
                let namespace = self.namespaces.get_mut(id).unwrap();
                namespace.attributes = attributes.clone();
                namespace.updated_at = now;
                Ok(self.bump_version(*id, index))
            }
            MetadefCommand::DeleteNamespace { id, expected } => {
                let namespace = self.find(*id)?;
                check_version(*expected, namespace.version)?;
                self.check_unprotected(*id)?;
                self.namespaces.remove(id);
                self.definitions.retain(|(of, ..), _| of != id);
                Ok(Outcome::Done)
            }
            MetadefCommand::AddDefinition {
                id,
                definition,
                bounds,
            } => {
                self.find(*id)?;
                self.add(index, now, *id, std::slice::from_ref(definition), bounds)?;
                self.bump_version(*id, index);
                Ok(self.definition_outcome(*id, definition.kind, &definition.name))
            }
            MetadefCommand::AddDefinitions {
                id,
                replace,
                definitions,
                bounds,
            } => {
                self.find(*id)?;
                self.definitions
                    .retain(|(of, kind, _), _| of != id || Some(*kind) != *replace);
                self.add(index, now, *id, definitions, bounds)?;
                self.bump_version(*id, index);
                Ok(Outcome::Done)
            }
            MetadefCommand::UpdateDefinition {
                id,
                name,
                expected,
                definition,
                bounds,
            } => {
                self.find(*id)?;
                let key = (*id, definition.kind, name.clone());
                let before = self.definitions.get(&key).cloned();
                let before = before.ok_or(Rejection::DefinitionNotFound)?;
                check_version(*expected, before.version)?;
                self.definitions.remove(&key);
                // An update creates no resource type, so the limit on resource types does not apply.
                let types = self.types.clone();
                let mut bounds = *bounds;
                bounds.resource_types = u64::MAX;
                self.add(index, now, *id, std::slice::from_ref(definition), &bounds)?;
                self.types = types;
                let key = (*id, definition.kind, definition.name.clone());
                let after = self.definitions.get_mut(&key).unwrap();
                after.created_at = before.created_at;
                after.position = before.position;
                self.bump_version(*id, index);
                Ok(self.definition_outcome(*id, definition.kind, &definition.name))
            }
            MetadefCommand::RemoveDefinition {
                id,
                kind,
                name,
                expected,
            } => {
                self.find(*id)?;
                let key = (*id, *kind, name.clone());
                let found = self.definitions.get(&key);
                check_version(
                    *expected,
                    found.ok_or(Rejection::DefinitionNotFound)?.version,
                )?;
                self.check_unprotected(*id)?;
                self.definitions.remove(&key);
                self.bump_version(*id, index);
                Ok(Outcome::Done)
            }
            MetadefCommand::ClearDefinitions { id, kind } => {
                self.check_unprotected(*id)?;
                self.definitions
                    .retain(|(of, known, _), _| of != id || known != kind);
                self.bump_version(*id, index);
                Ok(Outcome::Done)
            }
        }
    }

    /// Asserts that all metadata definitions in `view` match the model.
    pub(super) fn assert_matches_view(&self, view: &View) {
        let mut shown = view.namespaces().unwrap();
        shown.sort_by_key(|namespace| namespace.id);
        assert!(shown.iter().eq(self.namespaces.values()));
        for name in NAMESPACES {
            let mut named = self.namespaces.values();
            let named = named.find(|namespace| namespace.attributes.name == name);
            assert_eq!(view.namespace(name).unwrap().as_ref(), named, "{name:?}");
        }
        for id in (0..6).map(NamespaceId) {
            for kind in Kind::ALL {
                let known = self.definitions.iter();
                let mut known: Vec<_> = known
                    .filter(|((of, of_kind, _), _)| *of == id && *of_kind == kind)
                    .map(|(_, definition)| definition.clone())
                    .collect();
                known.sort_by_key(|known| (known.created_at, known.position));
                assert_eq!(view.definitions(id, kind).unwrap(), known);
            }
        }
        let mut types = view.resource_types().unwrap();
        assert!(types.is_sorted_by_key(|known| known.created_at));
        types.sort_by(|a, b| a.name.cmp(&b.name));
        assert!(types.iter().eq(self.types.values()));
    }

    fn find(&self, id: NamespaceId) -> Result<Namespace, Rejection> {
        let found = self.namespaces.get(&id).cloned();
        found.ok_or(Rejection::NamespaceNotFound)
    }

    fn check_name_free(&self, name: &str) -> Result<(), Rejection> {
        let mut names = self.namespaces.values();
        if names.any(|namespace| namespace.attributes.name == name) {
            Err(Rejection::NamespaceExists)
        } else {
            Ok(())
        }
    }

    fn check_unprotected(&self, id: NamespaceId) -> Result<(), Rejection> {
        if self.find(id)?.attributes.protected {
            Err(Rejection::NamespaceProtected)
        } else {
            Ok(())
        }
    }

    fn add(
        &mut self,
        index: u64,
        now: Timestamp,
        id: NamespaceId,
        definitions: &[NewDefinition],
        bounds: &MetadefBounds,
    ) -> Result<(), Rejection> {
        for (new, position) in definitions.iter().zip(0..) {
            let key = (id, new.kind, new.name.clone());
            if self.definitions.contains_key(&key) {
                let name = new.name.clone();
                return Err(Rejection::DefinitionExists { name });
            }
            if new.kind == Kind::ResourceType && !self.types.contains_key(&new.name) {
                let made = ResourceType {
                    name: new.name.clone(),
                    created_at: now,
                    updated_at: now,
                };
                self.types.insert(new.name.clone(), made);
                let count = self.types.len() as u64;
                check_limit(CountedThing::ResourceType, count, bounds.resource_types)?;
            }
            let made = Definition {
                name: new.name.clone(),
                body: new.body.clone(),
                version: index,
                position,
                created_at: now,
                updated_at: now,
            };
            self.definitions.insert(key, made);
            let (count, bytes) = self.size(id);
            check_limit(CountedThing::Definition, count, bounds.definitions)?;
            check_limit(CountedThing::DefinitionByte, bytes, bounds.bytes)?;
        }
        Ok(())
    }

    fn size(&self, id: NamespaceId) -> (u64, u64) {
        let mine = self.definitions.iter().filter(|((of, ..), _)| *of == id);
        mine.fold((0, 0), |(count, bytes), (_, definition)| {
            let size = definition.name.len() + definition.body.len();
            (count + 1, bytes + size as u64)
        })
    }

    fn bump_version(&mut self, id: NamespaceId, index: u64) -> Outcome {
        let (definitions, bytes) = self.size(id);
        let namespace = self.namespaces.get_mut(&id).unwrap();
        namespace.version = index;
        namespace.definitions = definitions;
        namespace.bytes = bytes;
        Outcome::Namespace(Box::new(namespace.clone()))
    }

    fn definition_outcome(&self, id: NamespaceId, kind: Kind, name: &str) -> Outcome {
        let definition = self.definitions[&(id, kind, name.to_owned())].clone();
        Outcome::Definition(id, kind, Box::new(definition))
    }
}

fn check_version(expected: Option<Version>, current: Version) -> Result<(), Rejection> {
    match expected {
        Some(expected) if expected != current => Err(Rejection::VersionConflict { current }),
        _ => Ok(()),
    }
}

fn check_limit(what: CountedThing, attempted: u64, limit: u64) -> Result<(), Rejection> {
    if attempted > limit {
        Err(Rejection::CountQuota {
            what,
            attempted,
            limit,
        })
    } else {
        Ok(())
    }
}
