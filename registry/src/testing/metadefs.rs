//! Generates random metadata definition commands for tests.

use glimpse_model::metadef::{
    Kind, MetadefBounds, MetadefCommand, NamespaceAttributes, NamespaceId, NewDefinition,
};
use rand::{RngExt as _, rngs::StdRng};

use super::pick;

/// The namespace names that the random commands use.
pub const NAMESPACES: [&str; 5] = ["", "a", "a\0", "b", "\u{e9}"];
const NAMES: [&str; 5] = ["x", "x\0", "y", "z", "w"];
/// Limits that are low enough for random commands to reach occasionally.
pub(crate) const BOUNDS: MetadefBounds = MetadefBounds {
    namespaces: 4,
    resource_types: 4,
    definitions: 6,
    bytes: 60,
};

/// Returns the attributes of a private namespace with this name.
pub fn attributes(name: &str) -> NamespaceAttributes {
    NamespaceAttributes {
        name: name.to_owned(),
        display_name: None,
        description: Some("d".to_owned()),
        public: false,
        protected: false,
        owner: Some("p".to_owned()),
    }
}

/// Returns a definition with an empty body.
pub fn new(kind: Kind, name: &str) -> NewDefinition {
    NewDefinition {
        kind,
        name: name.to_owned(),
        body: "{}".to_owned(),
    }
}

/// Returns a random metadata definition command that is often valid.
pub(crate) fn random_metadef_command(rng: &mut StdRng) -> MetadefCommand {
    let id = NamespaceId(rng.random_range(0..6));
    let kind = *pick(rng, &Kind::ALL);
    let name = (*pick(rng, &NAMES)).to_owned();
    let expected = rng.random_bool(0.1).then(|| rng.random_range(0..50));
    let attributes = NamespaceAttributes {
        public: rng.random_bool(0.5),
        protected: rng.random_bool(0.2),
        ..attributes(pick::<&str>(rng, &NAMESPACES))
    };
    let bounds = BOUNDS;
    let definition = random_definition(rng, kind);
    match rng.random_range(0..12) {
        0..3 => MetadefCommand::CreateNamespace {
            id,
            attributes,
            definitions: random_definitions(rng),
            bounds,
        },
        3 => MetadefCommand::UpdateNamespace {
            id,
            expected,
            attributes,
        },
        4 => MetadefCommand::DeleteNamespace { id, expected },
        5 | 6 => MetadefCommand::AddDefinition {
            id,
            definition,
            bounds,
        },
        7 => MetadefCommand::AddDefinitions {
            id,
            replace: rng.random_bool(0.5).then_some(kind),
            definitions: random_definitions(rng),
            bounds,
        },
        8 | 9 => MetadefCommand::UpdateDefinition {
            id,
            name,
            expected,
            definition,
            bounds,
        },
        10 => MetadefCommand::RemoveDefinition {
            id,
            kind,
            name,
            expected,
        },
        _ => MetadefCommand::ClearDefinitions { id, kind },
    }
}

fn random_definition(rng: &mut StdRng, kind: Kind) -> NewDefinition {
    NewDefinition {
        body: (*pick(rng, &["{}", "{\"a\":1}", "{\"title\":\"long\"}"])).to_owned(),
        ..new(kind, pick::<&str>(rng, &NAMES))
    }
}

fn random_definitions(rng: &mut StdRng) -> Vec<NewDefinition> {
    let count = *pick(rng, &[0, 0, 1, 2, 3]);
    (0..count)
        .map(|_| {
            let kind = *pick(rng, &Kind::ALL);
            random_definition(rng, kind)
        })
        .collect()
}
