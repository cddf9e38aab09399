//! The default policy rules, which are Glance's word for word, with their descriptions. All of them require a
//! project-scoped token, except the base rules that other rules refer to.

/// A default policy rule.
#[derive(Debug, Clone, Copy)]
pub struct DefaultRule {
    /// The rule's name, as used by handlers and policy files.
    pub name: &'static str,
    /// The rule's expression in the policy language.
    pub check: &'static str,
    /// Glance's legacy default, which also grants access if `auth.enforce_new_defaults` is off.
    pub deprecated: Option<&'static str>,
    /// Whether the rule requires a project-scoped token.
    pub project_scoped: bool,
    /// A description of what the rule protects.
    pub description: &'static str,
    /// The operations that the rule protects, as method and path.
    pub operations: &'static [&'static str],
}

const ALWAYS: &str = "";
const ROLE_ADMIN: &str = "role:admin";
const ROLE_SERVICE: &str = "role:service or role:admin";
const ADMIN_OR_MEMBER_CREATES: &str = "rule:context_is_admin or (role:member and project_id:%(project_id)s and \
    project_id:%(owner)s)";
const ADMIN_OR_MEMBER: &str =
    "rule:context_is_admin or (role:member and project_id:%(project_id)s)";
const ADMIN_OR_READER_SEES: &str = "rule:context_is_admin or (role:reader and (project_id:%(project_id)s or \
    project_id:%(member_id)s or 'community':%(visibility)s or \
    'public':%(visibility)s or 'shared':%(visibility)s))";
const ADMIN_OR_READER: &str =
    "rule:context_is_admin or (role:reader and project_id:%(project_id)s)";
const ADMIN: &str = "rule:context_is_admin";
const ADMIN_OR_MEMBER_SEES: &str = "rule:context_is_admin or (role:member and (project_id:%(project_id)s or \
    project_id:%(member_id)s or 'community':%(visibility)s or \
    'public':%(visibility)s or 'shared':%(visibility)s))";
const SERVICE_OR_MEMBER: &str = "rule:service_api or (role:member and project_id:%(project_id)s and \
    project_id:%(owner)s)";
const SERVICE: &str = "rule:service_api";
const ADMIN_OR_READER_OR_SHARED: &str = "rule:context_is_admin or role:reader and (project_id:%(project_id)s or \
    project_id:%(member_id)s)";
const ADMIN_OR_SHARED: &str = "rule:context_is_admin or (role:member and project_id:%(member_id)s)";
const DEFAULT: &str = "rule:default";
const ADMIN_OR_READER_SEES_METADEF: &str = "rule:context_is_admin or (role:reader and (project_id:%(project_id)s or \
    'public':%(visibility)s))";
const METADEF_ADMIN: &str = "rule:metadef_admin";
const METADEF_DEFAULT: &str = "rule:metadef_default";
const MANAGE_IMAGE_CACHE: &str = "rule:manage_image_cache";
const ADMIN_OR_SERVICE: &str = "rule:context_is_admin or rule:service_api";

/// Returns the ownership condition to add to `rule` when `auth.enforce_new_defaults` is off. The legacy defaults ignore
/// ownership, because Glance checks in code that only owners and admins change an image, and that an owner does not set
/// a member's status. This condition takes the place of that code.
pub(super) fn legacy_ownership_rule_text(rule: &str) -> Option<&'static str> {
    match rule {
        "add_image"
        | "modify_image"
        | "delete_image"
        | "upload_image"
        | "communitize_image"
        | "set_image_location"
        | "delete_image_location"
        | "deactivate"
        | "reactivate"
        | "add_member"
        | "delete_member" => Some("is_admin:True or project_id:%(project_id)s"),
        "modify_member" => Some("is_admin:True or not project_id:%(project_id)s"),
        _ => None,
    }
}

impl DefaultRule {
    const fn with_deprecated_default(self, check: &'static str) -> Self {
        Self {
            deprecated: Some(check),
            ..self
        }
    }
}

const fn project_scoped_rule(
    name: &'static str,
    check: &'static str,
    description: &'static str,
    operations: &'static [&'static str],
) -> DefaultRule {
    DefaultRule {
        name,
        check,
        deprecated: None,
        project_scoped: true,
        description,
        operations,
    }
}

/// Builds a base rule, which exists for other rules to refer to and needs no project scope.
const fn unscoped_policy_rule(
    name: &'static str,
    check: &'static str,
    description: &'static str,
) -> DefaultRule {
    DefaultRule {
        project_scoped: false,
        ..project_scoped_rule(name, check, description, &[])
    }
}

/// Builds a rule that allows admins and the members of the image's project.
const fn admin_or_owner_rule(
    name: &'static str,
    description: &'static str,
    operations: &'static [&'static str],
) -> DefaultRule {
    project_scoped_rule(name, ADMIN_OR_MEMBER, description, operations)
        .with_deprecated_default(DEFAULT)
}

/// Builds a rule that allows admins and the readers who can see the namespace.
const fn metadef_read_rule(
    name: &'static str,
    description: &'static str,
    operations: &'static [&'static str],
) -> DefaultRule {
    project_scoped_rule(name, ADMIN_OR_READER_SEES_METADEF, description, operations)
        .with_deprecated_default(METADEF_DEFAULT)
}

/// Builds a rule that allows those who manage metadata definitions.
const fn metadef_write_rule(
    name: &'static str,
    description: &'static str,
    operations: &'static [&'static str],
) -> DefaultRule {
    project_scoped_rule(name, METADEF_ADMIN, description, operations)
}

pub(super) fn find_default_rule(name: &str) -> Option<&'static DefaultRule> {
    RULES.iter().find(|rule| rule.name == name)
}

/// All default rules.
pub const RULES: [DefaultRule; 69] = [
    unscoped_policy_rule(
        "default",
        ALWAYS,
        "Default for rules that were formerly empty",
    )
    .with_deprecated_default(ADMIN),
    unscoped_policy_rule("context_is_admin", ROLE_ADMIN, "Defines who is an admin"),
    unscoped_policy_rule(
        "service_api",
        ROLE_SERVICE,
        "Defines who may make service-to-service calls",
    ),
    project_scoped_rule(
        "add_image",
        ADMIN_OR_MEMBER_CREATES,
        "Create an image",
        &["POST /v2/images"],
    )
    .with_deprecated_default(DEFAULT),
    admin_or_owner_rule(
        "delete_image",
        "Delete an image",
        &["DELETE /v2/images/{image_id}"],
    ),
    project_scoped_rule(
        "get_image",
        ADMIN_OR_READER_SEES,
        "Show an image",
        &["GET /v2/images/{image_id}"],
    )
    .with_deprecated_default(DEFAULT),
    project_scoped_rule(
        "get_images",
        ADMIN_OR_READER,
        "List images",
        &["GET /v2/images"],
    )
    .with_deprecated_default(DEFAULT),
    admin_or_owner_rule(
        "modify_image",
        "Update an image",
        &["PATCH /v2/images/{image_id}"],
    ),
    project_scoped_rule(
        "publicize_image",
        ADMIN,
        "Make an image public",
        &["POST /v2/images", "PATCH /v2/images/{image_id}"],
    ),
    admin_or_owner_rule(
        "communitize_image",
        "Set the visibility of an image to community",
        &["POST /v2/images", "PATCH /v2/images/{image_id}"],
    ),
    project_scoped_rule(
        "download_image",
        ADMIN_OR_MEMBER_SEES,
        "Download the data of an image",
        &["GET /v2/images/{image_id}/file"],
    )
    .with_deprecated_default(DEFAULT),
    project_scoped_rule(
        "download_from_store",
        ADMIN_OR_MEMBER_SEES,
        "Choose the store to download from",
        &["GET /v2/images/{image_id}/file"],
    ),
    project_scoped_rule(
        "generate_image_temp_url",
        SERVICE,
        "Get a temporary URL for an image that the caller may download; sees the roles of the service token too",
        &["GET /v2/stores/{store_id}/{image_id}/tempurl"],
    ),
    admin_or_owner_rule(
        "upload_image",
        "Upload the data of an image",
        &["PUT /v2/images/{image_id}/file"],
    ),
    project_scoped_rule(
        "delete_image_location",
        ADMIN,
        "Remove a location of an image",
        &[
            "PATCH /v2/images/{image_id}",
            "DELETE /v2/stores/{store_id}/{image_id}",
        ],
    )
    .with_deprecated_default(DEFAULT),
    project_scoped_rule(
        "get_image_location",
        ADMIN_OR_READER,
        "Read the locations of an image",
        &["GET /v2/images/{image_id}"],
    )
    .with_deprecated_default(DEFAULT),
    admin_or_owner_rule(
        "set_image_location",
        "Set a location of an image",
        &["PATCH /v2/images/{image_id}"],
    ),
    project_scoped_rule(
        "add_image_location",
        SERVICE_OR_MEMBER,
        "Add a location to an image",
        &["POST /v2/images/{image_id}/locations"],
    ),
    project_scoped_rule(
        "fetch_image_location",
        SERVICE,
        "List the locations of an image",
        &["GET /v2/images/{image_id}/locations"],
    ),
    admin_or_owner_rule(
        "add_member",
        "Share an image",
        &["POST /v2/images/{image_id}/members"],
    ),
    admin_or_owner_rule(
        "delete_member",
        "Unshare an image",
        &["DELETE /v2/images/{image_id}/members/{member_id}"],
    ),
    project_scoped_rule(
        "get_member",
        ADMIN_OR_READER_OR_SHARED,
        "Show a member of an image",
        &["GET /v2/images/{image_id}/members/{member_id}"],
    )
    .with_deprecated_default(DEFAULT),
    project_scoped_rule(
        "get_members",
        ADMIN_OR_READER_OR_SHARED,
        "List the members of an image",
        &["GET /v2/images/{image_id}/members"],
    )
    .with_deprecated_default(DEFAULT),
    project_scoped_rule(
        "modify_member",
        ADMIN_OR_SHARED,
        "Accept or reject a shared image",
        &["PUT /v2/images/{image_id}/members/{member_id}"],
    )
    .with_deprecated_default(DEFAULT),
    project_scoped_rule("manage_image_cache", ADMIN, "Manage the image cache", &[]),
    admin_or_owner_rule(
        "deactivate",
        "Deactivate an image",
        &["POST /v2/images/{image_id}/actions/deactivate"],
    ),
    admin_or_owner_rule(
        "reactivate",
        "Reactivate an image",
        &["POST /v2/images/{image_id}/actions/reactivate"],
    ),
    project_scoped_rule(
        "copy_image",
        ADMIN,
        "Copy an image to other stores",
        &["POST /v2/images/{image_id}/import"],
    ),
    project_scoped_rule(
        "list_cached_nodes",
        ADMIN,
        "List the nodes that have an image cached",
        &["GET /v2/cache/nodes/{image_id}"],
    ),
    project_scoped_rule(
        "get_task",
        DEFAULT,
        "Show a task (checked inside other operations)",
        &["GET /v2/tasks/{task_id}"],
    )
    .with_deprecated_default(DEFAULT),
    project_scoped_rule(
        "get_tasks",
        DEFAULT,
        "List tasks (checked inside other operations)",
        &["GET /v2/tasks"],
    )
    .with_deprecated_default(DEFAULT),
    project_scoped_rule(
        "add_task",
        DEFAULT,
        "Create a task (checked inside other operations)",
        &["POST /v2/tasks"],
    )
    .with_deprecated_default(DEFAULT),
    project_scoped_rule(
        "modify_task",
        DEFAULT,
        "Not used",
        &["DELETE /v2/tasks/{task_id}"],
    ),
    project_scoped_rule(
        "tasks_api_access",
        ADMIN,
        "Access the task API",
        &[
            "GET /v2/tasks/{task_id}",
            "GET /v2/tasks",
            "POST /v2/tasks",
            "DELETE /v2/tasks/{task_id}",
        ],
    ),
    unscoped_policy_rule(
        "metadef_default",
        ALWAYS,
        "Default for metadata definition rules that were formerly empty",
    ),
    unscoped_policy_rule(
        "metadef_admin",
        ADMIN,
        "Defines who may manage metadata definitions",
    ),
    metadef_read_rule(
        "get_metadef_namespace",
        "Show a namespace",
        &["GET /v2/metadefs/namespaces/{namespace_name}"],
    ),
    project_scoped_rule(
        "get_metadef_namespaces",
        ADMIN_OR_READER,
        "List namespaces",
        &["GET /v2/metadefs/namespaces"],
    )
    .with_deprecated_default(METADEF_DEFAULT),
    metadef_write_rule(
        "modify_metadef_namespace",
        "Update a namespace",
        &["PUT /v2/metadefs/namespaces/{namespace_name}"],
    ),
    metadef_write_rule(
        "add_metadef_namespace",
        "Create a namespace",
        &["POST /v2/metadefs/namespaces"],
    ),
    metadef_write_rule(
        "delete_metadef_namespace",
        "Delete a namespace",
        &["DELETE /v2/metadefs/namespaces/{namespace_name}"],
    ),
    metadef_read_rule(
        "get_metadef_object",
        "Show an object of a namespace",
        &["GET /v2/metadefs/namespaces/{namespace_name}/objects/{object_name}"],
    ),
    metadef_read_rule(
        "get_metadef_objects",
        "List the objects of a namespace",
        &["GET /v2/metadefs/namespaces/{namespace_name}/objects"],
    ),
    metadef_write_rule(
        "modify_metadef_object",
        "Update an object of a namespace",
        &["PUT /v2/metadefs/namespaces/{namespace_name}/objects/{object_name}"],
    ),
    metadef_write_rule(
        "add_metadef_object",
        "Create an object of a namespace",
        &["POST /v2/metadefs/namespaces/{namespace_name}/objects"],
    ),
    metadef_write_rule(
        "delete_metadef_object",
        "Delete an object of a namespace",
        &["DELETE /v2/metadefs/namespaces/{namespace_name}/objects/{object_name}"],
    ),
    metadef_read_rule(
        "list_metadef_resource_types",
        "List resource types",
        &["GET /v2/metadefs/resource_types"],
    ),
    metadef_read_rule(
        "get_metadef_resource_type",
        "Show resource types of a namespace",
        &["GET /v2/metadefs/namespaces/{namespace_name}/resource_types"],
    ),
    metadef_write_rule(
        "add_metadef_resource_type_association",
        "Create a resource type association",
        &["POST /v2/metadefs/namespaces/{namespace_name}/resource_types"],
    ),
    metadef_write_rule(
        "remove_metadef_resource_type_association",
        "Remove a resource type association",
        &["DELETE /v2/metadefs/namespaces/{namespace_name}/resource_types/{name}"],
    ),
    metadef_read_rule(
        "get_metadef_property",
        "Show a property definition",
        &["GET /v2/metadefs/namespaces/{namespace_name}/properties/{property_name}"],
    ),
    metadef_read_rule(
        "get_metadef_properties",
        "List property definitions",
        &["GET /v2/metadefs/namespaces/{namespace_name}/properties"],
    ),
    metadef_write_rule(
        "modify_metadef_property",
        "Update a property definition",
        &["PUT /v2/metadefs/namespaces/{namespace_name}/properties/{property_name}"],
    ),
    metadef_write_rule(
        "add_metadef_property",
        "Create a property definition",
        &["POST /v2/metadefs/namespaces/{namespace_name}/properties"],
    ),
    metadef_write_rule(
        "remove_metadef_property",
        "Remove a property definition",
        &["DELETE /v2/metadefs/namespaces/{namespace_name}/properties/{property_name}"],
    ),
    metadef_read_rule(
        "get_metadef_tag",
        "Show a tag definition",
        &["GET /v2/metadefs/namespaces/{namespace_name}/tags/{tag_name}"],
    ),
    metadef_read_rule(
        "get_metadef_tags",
        "List tag definitions",
        &["GET /v2/metadefs/namespaces/{namespace_name}/tags"],
    ),
    metadef_write_rule(
        "modify_metadef_tag",
        "Update a tag definition",
        &["PUT /v2/metadefs/namespaces/{namespace_name}/tags/{tag_name}"],
    ),
    metadef_write_rule(
        "add_metadef_tag",
        "Create a tag definition",
        &["POST /v2/metadefs/namespaces/{namespace_name}/tags/{tag_name}"],
    ),
    metadef_write_rule(
        "add_metadef_tags",
        "Create tag definitions",
        &["POST /v2/metadefs/namespaces/{namespace_name}/tags"],
    ),
    metadef_write_rule(
        "delete_metadef_tag",
        "Delete a tag definition",
        &["DELETE /v2/metadefs/namespaces/{namespace_name}/tags/{tag_name}"],
    ),
    metadef_write_rule(
        "delete_metadef_tags",
        "Delete tag definitions",
        &["DELETE /v2/metadefs/namespaces/{namespace_name}/tags"],
    ),
    project_scoped_rule(
        "cache_image",
        ADMIN,
        "Queue an image for caching",
        &["PUT /v2/cache/{image_id}"],
    )
    .with_deprecated_default(MANAGE_IMAGE_CACHE),
    project_scoped_rule(
        "cache_list",
        ADMIN,
        "Show the state of the cache",
        &["GET /v2/cache"],
    )
    .with_deprecated_default(MANAGE_IMAGE_CACHE),
    project_scoped_rule(
        "cache_delete",
        ADMIN,
        "Remove images from the cache or its queue",
        &["DELETE /v2/cache", "DELETE /v2/cache/{image_id}"],
    )
    .with_deprecated_default(MANAGE_IMAGE_CACHE),
    project_scoped_rule(
        "cache_clean",
        ADMIN,
        "Remove invalid and stalled images from the cache",
        &["POST /v2/cache/clean"],
    ),
    project_scoped_rule(
        "cache_prune",
        ADMIN,
        "Shrink the cache",
        &["POST /v2/cache/prune"],
    ),
    project_scoped_rule(
        "import_info_detail",
        ADMIN_OR_SERVICE,
        "Show the import plugins and their options",
        &["GET /v2/info/import/detail"],
    ),
    project_scoped_rule(
        "stores_info_detail",
        ADMIN_OR_SERVICE,
        "Show details of the stores",
        &["GET /v2/info/stores/detail"],
    )
    .with_deprecated_default(ADMIN),
];
