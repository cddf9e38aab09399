//! The records and commands for metadata definitions, which describe the properties that images and other resources may
//! have. Definitions are grouped in namespaces. The rules are in `machine/metadefs.rs`.
//!
//! A definition's body is a JSON object that the proposer has validated. The registry stores it without interpreting
//! it.

use glimpse_base::Timestamp;
use serde::{Deserialize, Serialize};

use crate::image::Version;

/// A namespace's internal id. The proposer chooses it, clients never see it, and it survives a rename.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NamespaceId(pub u128);

/// The attributes of a namespace that clients set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceAttributes {
    /// The namespace's name, unique in the registry.
    pub name: String,
    /// A human-readable name.
    pub display_name: Option<String>,
    /// A human-readable description.
    pub description: Option<String>,
    /// If true, all projects can see the namespace; otherwise only its owner can.
    pub public: bool,
    /// If true, neither the namespace nor its definitions can be deleted.
    pub protected: bool,
    /// The owner's project id. A namespace without an owner is visible to everyone.
    pub owner: Option<String>,
}

impl NamespaceAttributes {
    /// Returns the visibility as the API names it: `public` or `private`.
    pub const fn visibility(&self) -> &'static str {
        if self.public { "public" } else { "private" }
    }
}

/// A namespace of metadata definitions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespace {
    /// The namespace's internal id.
    pub id: NamespaceId,
    /// Log index of the last change to the namespace or to any definition in it.
    pub version: Version,
    /// The attributes that clients set.
    pub attributes: NamespaceAttributes,
    /// When the namespace was created.
    pub created_at: Timestamp,
    /// When the namespace's attributes last changed.
    pub updated_at: Timestamp,
    /// Number of definitions in the namespace.
    pub definitions: u64,
    /// Total size of the definitions' names and bodies, in bytes.
    pub bytes: u64,
}

/// The kind of a definition. The order of the variants determines the encoding, including in table keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    /// An association of the namespace with a resource type, including the prefix for that type's property names.
    ResourceType,
    /// A property definition.
    Property,
    /// An object: a group of properties.
    Object,
    /// A tag definition.
    Tag,
}

impl Kind {
    /// All kinds, in declaration order.
    pub const ALL: [Self; 4] = [Self::ResourceType, Self::Property, Self::Object, Self::Tag];
}

/// The contents of a definition to create or update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewDefinition {
    /// The kind of definition.
    pub kind: Kind,
    /// The name, unique among the namespace's definitions of this kind.
    pub name: String,
    /// The definition's contents, as a JSON object.
    pub body: String,
}

/// A definition in a namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    /// The name, unique among the namespace's definitions of the same kind.
    pub name: String,
    /// The definition's contents, as a JSON object.
    pub body: String,
    /// Log index of the last change to the definition.
    pub version: Version,
    /// The definition's position among those created by the same command.
    pub position: u32,
    /// When the definition was created.
    pub created_at: Timestamp,
    /// When the definition last changed.
    pub updated_at: Timestamp,
}

/// A resource type. It is created by the first association with it, and remains after the association is removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceType {
    /// The resource type's unique name.
    pub name: String,
    /// When the resource type was created.
    pub created_at: Timestamp,
    /// When the resource type last changed.
    pub updated_at: Timestamp,
}

/// Limits on the number and size of metadata definitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetadefBounds {
    /// Maximum number of namespaces in the registry.
    pub namespaces: u64,
    /// Maximum number of resource types in the registry.
    pub resource_types: u64,
    /// Maximum number of definitions in one namespace.
    pub definitions: u64,
    /// Maximum total size of the definitions' names and bodies in one namespace, in bytes.
    pub bytes: u64,
}

/// A change to metadata definitions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetadefCommand {
    /// Creates a namespace together with its definitions.
    CreateNamespace {
        /// The new namespace's id, chosen by the proposer.
        id: NamespaceId,
        /// The namespace's attributes, already validated by the proposer.
        attributes: NamespaceAttributes,
        /// The definitions to create, in order.
        definitions: Vec<NewDefinition>,
        /// The limits to enforce.
        bounds: MetadefBounds,
    },
    /// Replaces the attributes of a namespace.
    UpdateNamespace {
        /// The namespace.
        id: NamespaceId,
        /// If set, the namespace must still be at this version.
        expected: Option<Version>,
        /// The complete new attributes.
        attributes: NamespaceAttributes,
    },
    /// Removes a namespace with everything in it.
    DeleteNamespace {
        /// The namespace.
        id: NamespaceId,
        /// If set, the namespace must still be at this version.
        expected: Option<Version>,
    },
    /// Adds a definition to a namespace.
    AddDefinition {
        /// The namespace.
        id: NamespaceId,
        /// The definition to add.
        definition: NewDefinition,
        /// The limits to enforce.
        bounds: MetadefBounds,
    },
    /// Adds several definitions to a namespace atomically.
    AddDefinitions {
        /// The namespace.
        id: NamespaceId,
        /// If set, all existing definitions of this kind are removed first.
        replace: Option<Kind>,
        /// The definitions to add, in order.
        definitions: Vec<NewDefinition>,
        /// The limits to enforce.
        bounds: MetadefBounds,
    },
    /// Replaces a definition, and may rename it.
    UpdateDefinition {
        /// The namespace.
        id: NamespaceId,
        /// The definition's current name.
        name: String,
        /// If set, the definition must still be at this version.
        expected: Option<Version>,
        /// The complete new definition.
        definition: NewDefinition,
        /// The limits to enforce.
        bounds: MetadefBounds,
    },
    /// Removes a definition.
    RemoveDefinition {
        /// The namespace.
        id: NamespaceId,
        /// The definition's kind.
        kind: Kind,
        /// The definition's name.
        name: String,
        /// If set, the definition must still be at this version.
        expected: Option<Version>,
    },
    /// Removes all definitions of one kind from a namespace.
    ClearDefinitions {
        /// The namespace.
        id: NamespaceId,
        /// The kind of definitions to remove.
        kind: Kind,
    },
}

impl MetadefCommand {
    /// Returns true if the command uses more disk space. See `glimpse_registry::command::Command::grows`.
    pub const fn uses_more_space(&self) -> bool {
        match self {
            Self::CreateNamespace { .. }
            | Self::UpdateNamespace { .. }
            | Self::AddDefinition { .. }
            | Self::AddDefinitions { .. }
            | Self::UpdateDefinition { .. } => true,
            Self::DeleteNamespace { .. }
            | Self::RemoveDefinition { .. }
            | Self::ClearDefinitions { .. } => false,
        }
    }
}
