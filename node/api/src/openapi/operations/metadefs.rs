//! The OpenAPI operation table for metadata definitions.

use super::{DELETE, GET, POST, PUT};
use crate::openapi::operation::{
    Body::{Json, Nothing},
    Operation,
    Parameter::{self, Header, Integer, Query},
    api_operation,
};

const NAMESPACE: &str = "metadefs/namespaces/{namespace}";
const ASSOCIATIONS: &str = "metadefs/namespaces/{namespace}/resource_types";
const ASSOCIATION: &str = "metadefs/namespaces/{namespace}/resource_types/{name}";
const PROPERTIES: &str = "metadefs/namespaces/{namespace}/properties";
const PROPERTY: &str = "metadefs/namespaces/{namespace}/properties/{name}";
const OBJECTS: &str = "metadefs/namespaces/{namespace}/objects";
const OBJECT: &str = "metadefs/namespaces/{namespace}/objects/{name}";
const TAGS: &str = "metadefs/namespaces/{namespace}/tags";
const TAG: &str = "metadefs/namespaces/{namespace}/tags/{name}";

/// Describes a `GET` operation on the contents of a namespace.
const fn openapi_metadef_read(path: &'static str, rule: &'static str) -> Operation {
    api_operation(GET, path, rule)
        .with_response(200, Json("any"))
        .with_errors(&[400, 403, 404])
}

/// Describes a `POST` that creates a definition, or a `PUT` that updates one. `schema` names the request body.
const fn openapi_metadef_write(
    method: &'static str,
    path: &'static str,
    rule: &'static str,
    schema: &'static str,
) -> Operation {
    let is_creation = matches!(method.as_bytes(), b"POST");
    api_operation(method, path, rule)
        .with_body(Json(schema))
        .with_response(if is_creation { 201 } else { 200 }, Json("any"))
        .with_errors(&[400, 403, 404, 408, 409, 413])
}

/// Describes a `DELETE` operation on the contents of a namespace.
const fn openapi_metadef_delete(path: &'static str, rule: &'static str) -> Operation {
    api_operation(DELETE, path, rule)
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404])
}

/// The metadefs operations, in the order of the router's table.
pub(super) const OPERATIONS: &[Operation] = &[
    api_operation(GET, "metadefs/namespaces", "get_metadef_namespaces")
        .with_summary("List namespaces")
        .with_parameters(&[
            Query("visibility", "public or private"),
            Query(
                "resource_types",
                "Only namespaces associated with one of these resource types, such as a,b",
            ),
            Integer("limit", "Maximum number of namespaces per page"),
            Query("marker", "Name of the last namespace on the previous page"),
            Query("sort_key", "The key to sort by"),
            Query("sort_dir", "asc or desc"),
        ])
        .with_response(200, Json("metadefs.namespaces"))
        .with_errors(&[400, 403, 404]),
    api_operation(POST, "metadefs/namespaces", "add_metadef_namespace")
        .with_summary("Create a namespace")
        .with_body(Json("metadefs.namespace"))
        .with_response(201, Json("metadefs.namespace"))
        .with_errors(&[400, 403, 408, 409, 413]),
    openapi_metadef_read("metadefs/resource_types", "list_metadef_resource_types")
        .with_summary("List resource types")
        .with_errors(&[400, 403]),
    api_operation(GET, NAMESPACE, "get_metadef_namespace")
        .with_summary("Show a namespace and its contents")
        .with_parameters(RESOURCE_TYPE)
        .with_response(200, Json("metadefs.namespace"))
        .with_errors(&[400, 403, 404]),
    api_operation(PUT, NAMESPACE, "modify_metadef_namespace")
        .with_summary("Update a namespace")
        .with_body(Json("metadefs.namespace"))
        .with_response(200, Json("metadefs.namespace"))
        .with_errors(&[400, 403, 404, 408, 409, 413]),
    openapi_metadef_delete(NAMESPACE, "delete_metadef_namespace")
        .with_summary("Delete a namespace and its contents")
        .with_errors(&[400, 403, 404, 409]),
    openapi_metadef_read(ASSOCIATIONS, "get_metadef_resource_type")
        .with_summary("List the resource type associations of a namespace"),
    api_operation(POST, ASSOCIATIONS, "add_metadef_resource_type_association")
        .with_summary("Associate a resource type")
        .with_body(Json("metadefs.resource_type"))
        .with_response(201, Json("metadefs.resource_type"))
        .with_errors(&[400, 403, 404, 408, 409, 413]),
    openapi_metadef_read(PROPERTIES, "get_metadef_properties").with_summary("List properties"),
    openapi_metadef_write(
        POST,
        PROPERTIES,
        "add_metadef_property",
        "metadefs.property",
    )
    .with_summary("Create a property"),
    openapi_metadef_delete(PROPERTIES, "delete_metadef_namespace")
        .with_summary("Delete all properties"),
    openapi_metadef_read(OBJECTS, "get_metadef_objects")
        .with_summary("List objects")
        .with_parameters(PAGE),
    openapi_metadef_write(POST, OBJECTS, "add_metadef_object", "metadefs.object")
        .with_summary("Create an object"),
    openapi_metadef_delete(OBJECTS, "delete_metadef_namespace").with_summary("Delete all objects"),
    openapi_metadef_read(TAGS, "get_metadef_tags")
        .with_summary("List tags")
        .with_parameters(PAGE),
    api_operation(POST, TAGS, "add_metadef_tags")
        .with_summary("Replace all tags")
        .with_parameters(&[Header(
            "X-Openstack-Append",
            "True: append to the existing tags instead of replacing them",
        )])
        .with_body(Json("metadef_tags"))
        .with_response(201, Json("any"))
        .with_errors(&[400, 403, 404, 408, 409, 413]),
    openapi_metadef_delete(TAGS, "delete_metadef_tags").with_summary("Delete all tags"),
    openapi_metadef_delete(ASSOCIATION, "remove_metadef_resource_type_association")
        .with_summary("Remove a resource type association"),
    openapi_metadef_read(PROPERTY, "get_metadef_property")
        .with_summary("Show a property")
        .with_parameters(RESOURCE_TYPE),
    openapi_metadef_write(
        PUT,
        PROPERTY,
        "modify_metadef_property",
        "metadefs.property",
    )
    .with_summary("Update a property"),
    openapi_metadef_delete(PROPERTY, "remove_metadef_property").with_summary("Delete a property"),
    openapi_metadef_read(OBJECT, "get_metadef_object").with_summary("Show an object"),
    openapi_metadef_write(PUT, OBJECT, "modify_metadef_object", "metadefs.object")
        .with_summary("Update an object"),
    openapi_metadef_delete(OBJECT, "delete_metadef_object").with_summary("Delete an object"),
    openapi_metadef_read(TAG, "get_metadef_tag").with_summary("Show a tag"),
    api_operation(POST, TAG, "add_metadef_tag")
        .with_summary("Create a tag")
        .with_response(201, Json("any"))
        .with_errors(&[400, 403, 404, 409]),
    openapi_metadef_write(PUT, TAG, "modify_metadef_tag", "metadefs.tag")
        .with_summary("Rename a tag"),
    openapi_metadef_delete(TAG, "delete_metadef_tag").with_summary("Delete a tag"),
];

const PAGE: &[Parameter] = &[
    Integer("limit", "Maximum number of items per page"),
    Query("marker", "Name of the last item on the previous page"),
    Query("sort_key", "The key to sort by"),
    Query("sort_dir", "asc or desc"),
];

const RESOURCE_TYPE: &[Parameter] = &[Query(
    "resource_type",
    "Use the property name prefix of this resource type",
)];
