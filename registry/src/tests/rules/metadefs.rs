//! Tests each rejection of a metadata definition command, and that a rejection changes nothing.

use glimpse_model::metadef::{
    Definition, Kind, MetadefBounds, MetadefCommand, Namespace, NamespaceAttributes, NamespaceId,
    NewDefinition,
};

use crate::{
    command::Command,
    outcome::{CountedThing, Outcome, Rejection},
    testing::metadefs::{attributes, new},
    tests::fixture::{Node, rejection},
};

const BOUNDS: MetadefBounds = MetadefBounds {
    namespaces: 2,
    resource_types: 2,
    definitions: 3,
    bytes: 100,
};

const ID: NamespaceId = NamespaceId(1);

fn run(node: &mut Node, command: MetadefCommand) -> Outcome {
    node.run(Command::Metadef(command))
}

fn expect_rejection(node: &mut Node, command: MetadefCommand) -> Rejection {
    let before = node.view();
    let rejection = rejection(run(node, command));
    let after = node.view();
    assert_eq!(before.namespaces().unwrap(), after.namespaces().unwrap());
    for kind in Kind::ALL {
        assert_eq!(
            before.definitions(ID, kind).unwrap(),
            after.definitions(ID, kind).unwrap()
        );
    }
    assert_eq!(
        before.resource_types().unwrap(),
        after.resource_types().unwrap()
    );
    rejection
}

fn create(id: NamespaceId, name: &str, definitions: Vec<NewDefinition>) -> MetadefCommand {
    MetadefCommand::CreateNamespace {
        id,
        attributes: attributes(name),
        definitions,
        bounds: BOUNDS,
    }
}

fn namespace(outcome: Outcome) -> Namespace {
    match outcome {
        Outcome::Namespace(namespace) => *namespace,
        other => panic!("{other:?}"),
    }
}

fn definition(outcome: Outcome) -> Definition {
    match outcome {
        Outcome::Definition(_, _, definition) => *definition,
        other => panic!("{other:?}"),
    }
}

fn add(definition: NewDefinition) -> MetadefCommand {
    MetadefCommand::AddDefinition {
        id: ID,
        definition,
        bounds: BOUNDS,
    }
}

fn update(name: &str, definition: NewDefinition) -> MetadefCommand {
    MetadefCommand::UpdateDefinition {
        id: ID,
        name: name.to_owned(),
        expected: None,
        definition,
        bounds: BOUNDS,
    }
}

fn exists_rejection(name: &str) -> Rejection {
    Rejection::DefinitionExists {
        name: name.to_owned(),
    }
}

fn count_quota_rejection(what: CountedThing, limit: u64) -> Rejection {
    Rejection::CountQuota {
        what,
        attempted: limit + 1,
        limit,
    }
}

#[test]
fn namespace_creation_is_atomic() {
    let mut node = Node::new();
    let (tag, object) = (new(Kind::Tag, "t"), new(Kind::Object, "o"));
    let twice = vec![new(Kind::ResourceType, "r"), tag.clone(), tag.clone()];
    assert_eq!(
        expect_rejection(&mut node, create(ID, "n", twice)),
        exists_rejection("t")
    );
    let four: Vec<_> = ["a", "b", "c", "d"].map(|n| new(Kind::Tag, n)).into();
    assert_eq!(
        expect_rejection(&mut node, create(ID, "n", four)),
        count_quota_rejection(CountedThing::Definition, 3)
    );
    let types: Vec<_> = ["a", "b", "c"].map(|n| new(Kind::ResourceType, n)).into();
    assert_eq!(
        expect_rejection(&mut node, create(ID, "n", types)),
        count_quota_rejection(CountedThing::ResourceType, 2)
    );
    let long = NewDefinition {
        body: "x".repeat(100),
        ..object.clone()
    };
    assert_eq!(
        expect_rejection(&mut node, create(ID, "n", vec![long])),
        count_quota_rejection(CountedThing::DefinitionByte, 100)
    );
    let made = namespace(run(&mut node, create(ID, "n", vec![tag, object])));
    assert_eq!((made.definitions, made.bytes), (2, 6));
    assert_eq!(node.view().namespace("n").unwrap(), Some(made));
}

#[test]
fn duplicate_or_excess_namespaces_are_rejected() {
    let mut node = Node::new();
    run(&mut node, create(ID, "n", Vec::new()));
    let other = NamespaceId(2);
    assert_eq!(
        expect_rejection(&mut node, create(other, "n", Vec::new())),
        Rejection::NamespaceExists
    );
    assert_eq!(
        expect_rejection(&mut node, create(ID, "m", Vec::new())),
        Rejection::IdTaken
    );
    run(&mut node, create(other, "m", Vec::new()));
    assert_eq!(
        expect_rejection(&mut node, create(NamespaceId(3), "o", Vec::new())),
        count_quota_rejection(CountedThing::Namespace, 2)
    );
    let rename = |id, name| MetadefCommand::UpdateNamespace {
        id,
        expected: None,
        attributes: attributes(name),
    };
    assert_eq!(
        expect_rejection(&mut node, rename(ID, "m")),
        Rejection::NamespaceExists
    );
    assert_eq!(
        expect_rejection(&mut node, rename(NamespaceId(3), "x")),
        Rejection::NamespaceNotFound
    );
    run(&mut node, add(new(Kind::Tag, "t")));
    let renamed = namespace(run(&mut node, rename(ID, "x")));
    assert!(renamed.updated_at > renamed.created_at);
    assert_eq!(node.view().namespace("n").unwrap(), None);
    assert_eq!(node.view().namespace("x").unwrap(), Some(renamed));
    assert_eq!(node.view().definitions(ID, Kind::Tag).unwrap().len(), 1);
    run(&mut node, rename(other, "n"));
}

#[test]
fn protected_namespace_rejects_removals() {
    let mut node = Node::new();
    run(&mut node, create(ID, "n", vec![new(Kind::Tag, "t")]));
    let protect = |protected| MetadefCommand::UpdateNamespace {
        id: ID,
        expected: None,
        attributes: NamespaceAttributes {
            protected,
            ..attributes("n")
        },
    };
    run(&mut node, protect(true));
    let removals = [
        MetadefCommand::DeleteNamespace {
            id: ID,
            expected: None,
        },
        MetadefCommand::RemoveDefinition {
            id: ID,
            kind: Kind::Tag,
            name: "t".to_owned(),
            expected: None,
        },
        MetadefCommand::ClearDefinitions {
            id: ID,
            kind: Kind::Tag,
        },
    ];
    for removal in removals {
        assert_eq!(
            expect_rejection(&mut node, removal),
            Rejection::NamespaceProtected
        );
    }
    definition(run(&mut node, add(new(Kind::Tag, "u"))));
    definition(run(&mut node, update("u", new(Kind::Tag, "v"))));
    run(&mut node, protect(false));
    let delete = MetadefCommand::DeleteNamespace {
        id: ID,
        expected: None,
    };
    assert_eq!(run(&mut node, delete.clone()), Outcome::Done);
    assert_eq!(
        expect_rejection(&mut node, delete),
        Rejection::NamespaceNotFound
    );
    assert!(node.view().definitions(ID, Kind::Tag).unwrap().is_empty());
}

#[test]
fn definition_names_are_unique_per_kind() {
    let mut node = Node::new();
    assert_eq!(
        expect_rejection(&mut node, add(new(Kind::Tag, "t"))),
        Rejection::NamespaceNotFound
    );
    run(&mut node, create(ID, "n", Vec::new()));
    let made = definition(run(&mut node, add(new(Kind::Tag, "t"))));
    assert_eq!(
        expect_rejection(&mut node, add(new(Kind::Tag, "t"))),
        exists_rejection("t")
    );
    definition(run(&mut node, add(new(Kind::Object, "t"))));
    definition(run(&mut node, add(new(Kind::Tag, "u"))));
    assert_eq!(
        expect_rejection(&mut node, add(new(Kind::Tag, "v"))),
        count_quota_rejection(CountedThing::Definition, 3)
    );
    assert_eq!(
        expect_rejection(&mut node, update("t", new(Kind::Tag, "u"))),
        exists_rejection("u")
    );
    assert_eq!(
        expect_rejection(&mut node, update("x", new(Kind::Tag, "u"))),
        Rejection::DefinitionNotFound
    );
    let renamed = definition(run(&mut node, update("t", new(Kind::Tag, "w"))));
    assert_eq!(renamed.created_at, made.created_at);
    assert!(renamed.version > made.version);
    let names = |node: &Node| -> Vec<_> {
        let found = node.view().definitions(ID, Kind::Tag).unwrap();
        found.into_iter().map(|found| found.name).collect()
    };
    assert_eq!(names(&node), ["w", "u"]);
    let version = node.view().namespace("n").unwrap().unwrap().version;
    assert_eq!(version, renamed.version);
}

#[test]
fn bulk_definition_changes_are_atomic() {
    let mut node = Node::new();
    let tags = |names: &[&str]| names.iter().map(|n| new(Kind::Tag, n)).collect::<Vec<_>>();
    run(&mut node, create(ID, "n", tags(&["a", "b"])));
    let list = |replace, names: &[&str]| MetadefCommand::AddDefinitions {
        id: ID,
        replace,
        definitions: tags(names),
        bounds: BOUNDS,
    };
    let replace = Some(Kind::Tag);
    assert_eq!(
        expect_rejection(&mut node, list(replace, &["c", "d", "c"])),
        exists_rejection("c")
    );
    assert_eq!(
        expect_rejection(&mut node, list(None, &["c", "a"])),
        exists_rejection("a")
    );
    assert_eq!(
        expect_rejection(&mut node, list(None, &["c", "d"])),
        count_quota_rejection(CountedThing::Definition, 3)
    );
    assert_eq!(
        run(&mut node, list(replace, &["a", "c", "d"])),
        Outcome::Done
    );
    assert_eq!(node.view().namespace("n").unwrap().unwrap().definitions, 3);
    assert_eq!(node.view().definitions(ID, Kind::Tag).unwrap().len(), 3);
}

#[test]
fn stale_metadef_version_is_rejected() {
    let mut node = Node::new();
    let made = namespace(run(&mut node, create(ID, "n", vec![new(Kind::Tag, "t")])));
    let stale = Some(made.version + 1);
    let conflict = Rejection::VersionConflict {
        current: made.version,
    };
    let changes = [
        MetadefCommand::UpdateNamespace {
            id: ID,
            expected: stale,
            attributes: attributes("m"),
        },
        MetadefCommand::DeleteNamespace {
            id: ID,
            expected: stale,
        },
        MetadefCommand::UpdateDefinition {
            id: ID,
            name: "t".to_owned(),
            expected: stale,
            definition: new(Kind::Tag, "u"),
            bounds: BOUNDS,
        },
        MetadefCommand::RemoveDefinition {
            id: ID,
            kind: Kind::Tag,
            name: "t".to_owned(),
            expected: stale,
        },
    ];
    for change in changes {
        assert_eq!(expect_rejection(&mut node, change), conflict);
    }
}

#[test]
fn resource_type_is_created_once() {
    let mut node = Node::new();
    run(
        &mut node,
        create(ID, "n", vec![new(Kind::ResourceType, "r")]),
    );
    let types = node.view().resource_types().unwrap();
    assert_eq!(types.len(), 1);
    let remove = MetadefCommand::RemoveDefinition {
        id: ID,
        kind: Kind::ResourceType,
        name: "r".to_owned(),
        expected: None,
    };
    assert_eq!(run(&mut node, remove), Outcome::Done);
    definition(run(&mut node, add(new(Kind::ResourceType, "r"))));
    assert_eq!(node.view().resource_types().unwrap(), types);
}
