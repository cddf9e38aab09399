//! The OpenAPI operation table for metadata definitions.

use super::{DELETE, GET, POST, PUT};
use crate::openapi::operation::{
    Body::{Json, Nothing},
    Operation,
    Parameter::{self, Header, Integer, Query},
    op,
};

/// The metadefs operations, in the order of the router's table.
pub(super) const OPERATIONS: &[Operation] = &[
    op(
        GET,
        "metadefs/namespaces",
        "List namespaces",
        "get_metadef_namespaces",
    )
    .with_parameters(&[
        Query("visibility", "public or private"),
        Query("resource_types", "Associated with one of these: a,b"),
        Integer("limit", "Namespaces of the page at most"),
        Query("marker", "Name of the last namespace of the page before"),
        Query("sort_key", "The key to sort by"),
        Query("sort_dir", "asc or desc"),
    ])
    .with_response(200, Json("metadefs.namespaces"))
    .with_errors(&[400, 403, 404]),
    op(
        POST,
        "metadefs/namespaces",
        "Create a namespace",
        "add_metadef_namespace",
    )
    .with_body(Json("metadefs.namespace"))
    .with_response(201, Json("metadefs.namespace"))
    .with_errors(&[400, 403, 408, 409, 413]),
    op(
        GET,
        "metadefs/resource_types",
        "List resource types",
        "list_metadef_resource_types",
    )
    .with_response(200, Json("any"))
    .with_errors(&[400, 403]),
    op(
        GET,
        "metadefs/namespaces/{namespace}",
        "Show a namespace with all in it",
        "get_metadef_namespace",
    )
    .with_parameters(RESOURCE_TYPE)
    .with_response(200, Json("metadefs.namespace"))
    .with_errors(&[400, 403, 404]),
    op(
        PUT,
        "metadefs/namespaces/{namespace}",
        "Change a namespace",
        "modify_metadef_namespace",
    )
    .with_body(Json("metadefs.namespace"))
    .with_response(200, Json("metadefs.namespace"))
    .with_errors(&[400, 403, 404, 408, 409, 413]),
    op(
        DELETE,
        "metadefs/namespaces/{namespace}",
        "Delete a namespace with all in it",
        "delete_metadef_namespace",
    )
    .with_response(204, Nothing)
    .with_errors(&[400, 403, 404, 409]),
    op(
        GET,
        "metadefs/namespaces/{namespace}/resource_types",
        "List the associations of a namespace",
        "get_metadef_resource_type",
    )
    .with_response(200, Json("any"))
    .with_errors(&[400, 403, 404]),
    op(
        POST,
        "metadefs/namespaces/{namespace}/resource_types",
        "Associate a resource type",
        "add_metadef_resource_type_association",
    )
    .with_body(Json("metadefs.resource_type"))
    .with_response(201, Json("metadefs.resource_type"))
    .with_errors(&[400, 403, 404, 408, 409, 413]),
    op(
        GET,
        "metadefs/namespaces/{namespace}/properties",
        "List properties",
        "get_metadef_properties",
    )
    .with_response(200, Json("any"))
    .with_errors(&[400, 403, 404]),
    op(
        POST,
        "metadefs/namespaces/{namespace}/properties",
        "Create a property",
        "add_metadef_property",
    )
    .with_body(Json("metadefs.property"))
    .with_response(201, Json("any"))
    .with_errors(&[400, 403, 404, 408, 409, 413]),
    op(
        DELETE,
        "metadefs/namespaces/{namespace}/properties",
        "Delete all properties",
        "delete_metadef_namespace",
    )
    .with_response(204, Nothing)
    .with_errors(&[400, 403, 404]),
    op(
        GET,
        "metadefs/namespaces/{namespace}/objects",
        "List objects",
        "get_metadef_objects",
    )
    .with_parameters(PAGE)
    .with_response(200, Json("any"))
    .with_errors(&[400, 403, 404]),
    op(
        POST,
        "metadefs/namespaces/{namespace}/objects",
        "Create an object",
        "add_metadef_object",
    )
    .with_body(Json("metadefs.object"))
    .with_response(201, Json("any"))
    .with_errors(&[400, 403, 404, 408, 409, 413]),
    op(
        DELETE,
        "metadefs/namespaces/{namespace}/objects",
        "Delete all objects",
        "delete_metadef_namespace",
    )
    .with_response(204, Nothing)
    .with_errors(&[400, 403, 404]),
    op(
        GET,
        "metadefs/namespaces/{namespace}/tags",
        "List tags",
        "get_metadef_tags",
    )
    .with_parameters(PAGE)
    .with_response(200, Json("any"))
    .with_errors(&[400, 403, 404]),
    op(
        POST,
        "metadefs/namespaces/{namespace}/tags",
        "Replace all tags",
        "add_metadef_tags",
    )
    .with_parameters(&[Header(
        "X-Openstack-Append",
        "True: add to the tags instead",
    )])
    .with_body(Json("metadef_tags"))
    .with_response(201, Json("any"))
    .with_errors(&[400, 403, 404, 408, 409, 413]),
    op(
        DELETE,
        "metadefs/namespaces/{namespace}/tags",
        "Delete all tags",
        "delete_metadef_tags",
    )
    .with_response(204, Nothing)
    .with_errors(&[400, 403, 404]),
    op(
        DELETE,
        "metadefs/namespaces/{namespace}/resource_types/{name}",
        "End an association",
        "remove_metadef_resource_type_association",
    )
    .with_response(204, Nothing)
    .with_errors(&[400, 403, 404]),
    op(
        GET,
        "metadefs/namespaces/{namespace}/properties/{name}",
        "Show a property",
        "get_metadef_property",
    )
    .with_parameters(RESOURCE_TYPE)
    .with_response(200, Json("any"))
    .with_errors(&[400, 403, 404]),
    op(
        PUT,
        "metadefs/namespaces/{namespace}/properties/{name}",
        "Change a property",
        "modify_metadef_property",
    )
    .with_body(Json("metadefs.property"))
    .with_response(200, Json("any"))
    .with_errors(&[400, 403, 404, 408, 409, 413]),
    op(
        DELETE,
        "metadefs/namespaces/{namespace}/properties/{name}",
        "Delete a property",
        "remove_metadef_property",
    )
    .with_response(204, Nothing)
    .with_errors(&[400, 403, 404]),
    op(
        GET,
        "metadefs/namespaces/{namespace}/objects/{name}",
        "Show an object",
        "get_metadef_object",
    )
    .with_response(200, Json("any"))
    .with_errors(&[400, 403, 404]),
    op(
        PUT,
        "metadefs/namespaces/{namespace}/objects/{name}",
        "Change an object",
        "modify_metadef_object",
    )
    .with_body(Json("metadefs.object"))
    .with_response(200, Json("any"))
    .with_errors(&[400, 403, 404, 408, 409, 413]),
    op(
        DELETE,
        "metadefs/namespaces/{namespace}/objects/{name}",
        "Delete an object",
        "delete_metadef_object",
    )
    .with_response(204, Nothing)
    .with_errors(&[400, 403, 404]),
    op(
        GET,
        "metadefs/namespaces/{namespace}/tags/{name}",
        "Show a tag",
        "get_metadef_tag",
    )
    .with_response(200, Json("any"))
    .with_errors(&[400, 403, 404]),
    op(
        POST,
        "metadefs/namespaces/{namespace}/tags/{name}",
        "Create a tag",
        "add_metadef_tag",
    )
    .with_response(201, Json("any"))
    .with_errors(&[400, 403, 404, 409]),
    op(
        PUT,
        "metadefs/namespaces/{namespace}/tags/{name}",
        "Rename a tag",
        "modify_metadef_tag",
    )
    .with_body(Json("metadefs.tag"))
    .with_response(200, Json("any"))
    .with_errors(&[400, 403, 404, 408, 409, 413]),
    op(
        DELETE,
        "metadefs/namespaces/{namespace}/tags/{name}",
        "Delete a tag",
        "delete_metadef_tag",
    )
    .with_response(204, Nothing)
    .with_errors(&[400, 403, 404]),
];

const PAGE: &[Parameter] = &[
    Integer("limit", "Items of the page at most"),
    Query("marker", "Name of the last item of the page before"),
    Query("sort_key", "The key to sort by"),
    Query("sort_dir", "asc or desc"),
];

const RESOURCE_TYPE: &[Parameter] = &[Query(
    "resource_type",
    "Names as this resource type has them",
)];
