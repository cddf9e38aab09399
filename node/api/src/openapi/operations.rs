//! The table that describes the parameters, bodies and statuses of each method on each routed path. A test fails if
//! this table and the router's disagree.

mod metadefs;

use super::operation::{
    Body::{Data, Json, Lines, Nothing, Part, Patch},
    Operation,
    Parameter::{self, Header, Integer, Query},
    op,
};

const GET: &str = "GET";
const HEAD: &str = "HEAD";
const POST: &str = "POST";
const PUT: &str = "PUT";
const PATCH: &str = "PATCH";
const DELETE: &str = "DELETE";

/// The `If-Match` header on writes to an image or its subresources.
const IF_MATCH: Parameter = Header("If-Match", "Only if the record of the image has this tag");

/// The header that allows stale image reads.
const MAX_STALE: Parameter = Header(
    "Cache-Control",
    "max-stale=SECONDS: the answer may be that old, and says how old it is",
);

/// The query parameter that applies a cache request to all nodes.
const EVERYWHERE: Parameter = Query("everywhere", "true: the caches of all nodes");

/// Returns all operations.
pub(super) fn all() -> impl Iterator<Item = &'static Operation> {
    OPERATIONS.iter().chain(metadefs::OPERATIONS)
}

/// All operations except those on metadata definitions, in the order of the router's table.
const OPERATIONS: &[Operation] = &[
    op(GET, "images", "get_images")
        .with_summary("List images")
        .with_parameters(&[
            Integer("limit", "Images of the page at most"),
            Query("marker", "Id of the last image of the page before"),
            Query("sort", "Keys with directions: name:asc,created_at:desc"),
            Query("sort_key", "A key to sort by; may be repeated"),
            Query("sort_dir", "asc or desc"),
            Query("name", "Equal to this, or in:a,b"),
            Query("id", "Equal to this, or in:a,b"),
            Query("status", "Equal to this, or in:a,b"),
            Query("disk_format", "Equal to this, or in:a,b"),
            Query("container_format", "Equal to this, or in:a,b"),
            Query("owner", "Equal to this"),
            Query("visibility", "public, private, shared, community or all"),
            Query("member_status", "accepted, pending, rejected or all"),
            Query("protected", "true or false"),
            Query("os_hidden", "true or false"),
            Query("tag", "Has this tag; may be repeated"),
            Integer("size_min", "Bytes at least"),
            Integer("size_max", "Bytes at most"),
            Query(
                "created_at",
                "A time, or an operator and a time: gt:2026-01-01T00:00:00Z",
            ),
            Query("updated_at", "A time, or an operator and a time"),
            MAX_STALE,
        ])
        .with_response(200, Json("images"))
        .with_errors(&[400, 403]),
    op(POST, "images", "add_image")
        .with_summary("Create an image")
        .with_body(Json("image"))
        .with_response(201, Json("image"))
        .with_errors(&[400, 403, 408, 409, 413, 429]),
    op(GET, "images/{id}", "get_image")
        .with_summary("Show an image")
        .with_parameters(&[
            Header("If-None-Match", "Answer 304 if the record has this tag"),
            MAX_STALE,
        ])
        .with_response(200, Json("image"))
        .with_response(304, Nothing)
        .with_errors(&[400, 404, 412]),
    op(PATCH, "images/{id}", "modify_image")
        .with_summary("Change an image")
        .with_parameters(&[IF_MATCH])
        .with_body(Patch)
        .with_response(200, Json("image"))
        .with_errors(&[400, 403, 404, 408, 409, 412, 413, 415]),
    op(DELETE, "images/{id}", "delete_image")
        .with_summary("Delete an image")
        .with_parameters(&[IF_MATCH])
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 409, 412]),
    op(GET, "images/{id}/file", "download_image")
        .with_summary("Download image data")
        .with_parameters(DOWNLOAD)
        .with_response(200, Data)
        .with_response(206, Data)
        .with_response(204, Nothing)
        .with_response(304, Nothing)
        .with_errors(&[400, 403, 404, 412, 416]),
    op(HEAD, "images/{id}/file", "download_image")
        .with_summary("Ask about image data")
        .with_parameters(DOWNLOAD)
        .with_response(200, Nothing)
        .with_response(204, Nothing)
        .with_response(304, Nothing)
        .with_errors(&[400, 403, 404, 412, 416]),
    op(PUT, "images/{id}/file", "upload_image")
        .with_summary("Upload image data")
        .with_parameters(&[
            IF_MATCH,
            Header("x-image-meta-store", "The store that takes the data"),
            Header("x-openstack-image-size", "Bytes that will come"),
            Header(
                "Upload-Complete",
                "?1 or ?0: begin an upload that can be resumed, with all of the data or a first \
                 part",
            ),
            Header("Upload-Length", "Bytes of the whole"),
        ])
        .with_body(Data)
        .with_response(204, Nothing)
        .with_response(201, Nothing)
        .with_errors(&[400, 403, 404, 408, 409, 410, 412, 413, 415]),
    op(GET, "images/{id}/uploads/{upload}", "upload_image")
        .with_summary("Ask how much of an upload is here")
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404]),
    op(HEAD, "images/{id}/uploads/{upload}", "upload_image")
        .with_summary("Ask how much of an upload is here")
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404]),
    op(PATCH, "images/{id}/uploads/{upload}", "upload_image")
        .with_summary("Go on with an upload")
        .with_parameters(&[
            IF_MATCH,
            Header("Upload-Offset", "Where the part goes on"),
            Header(
                "Upload-Complete",
                "?1: the data is whole with this part; ?0",
            ),
            Header("Upload-Length", "Bytes of the whole"),
            Header(
                "x-glimpse-hashes",
                "With the last part, what the whole must hash to: md5=HEX, sha512=HEX. Needed if \
                 any part is a delta",
            ),
        ])
        .with_body(Part)
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 408, 409, 410, 412, 413, 415]),
    op(DELETE, "images/{id}/uploads/{upload}", "upload_image")
        .with_summary("Give an upload up")
        .with_parameters(&[IF_MATCH])
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 409, 412]),
    op(GET, "images/{id}/glimpse/v1/manifest", "download_image")
        .with_summary("Get the names of the chunks of image data")
        .with_parameters(&[Query(
            "wait",
            "false: 204 where they would have to be found by reading the data",
        )])
        .with_response(200, Data)
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404]),
    op(PUT, "images/{id}/glimpse/v1/delta", "upload_image")
        .with_summary(
            "Upload image data, of which chunks may be those of images that the caller may \
             download",
        )
        .with_parameters(&[
            IF_MATCH,
            Header("x-image-meta-store", "The store that takes the data"),
            Header(
                "x-openstack-image-size",
                "Bytes of the image; 400 without it",
            ),
        ])
        .with_body(Data)
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 408, 409, 410, 412, 413, 415]),
    op(GET, "images/{id}/glimpse/v1/chunks", "download_image")
        .with_summary(
            "Get chunks of image data, each as index (u32), coding (u8: plain, zstd, zeros), \
             length (u32) and bytes, little-endian",
        )
        .with_parameters(&[Query(
            "at",
            "1 to 64 indexes, such as 3,4,9; 400 without it",
        )])
        .with_response(200, Data)
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404]),
    op(GET, "images/{id}/glimpse/v1/bootset", "download_image")
        .with_summary("Get the chunks that the last boots of an image have read")
        .with_response(200, Json("boot_set"))
        .with_errors(&[400, 403, 404]),
    op(POST, "images/{id}/glimpse/v1/bootset", "download_image")
        .with_summary("Report the chunks that a boot has read")
        .with_body(Json("boot"))
        .with_response(200, Json("boot_set"))
        .with_errors(&[400, 403, 404, 408, 409, 413]),
    op(POST, "glimpse/v1/events", "")
        .with_summary(
            "Hear the id of each image whose ticket (Glimpse-Ticket: ?1 on a download) is \
             outdated, until none is left; needs no token",
        )
        .with_body(Json("tickets"))
        .with_response(200, Lines)
        .with_errors(&[400, 408]),
    op(PUT, "images/{id}/stage", "modify_image")
        .with_summary("Stage image data for an import")
        .with_parameters(&[IF_MATCH])
        .with_body(Data)
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 408, 409, 412, 413, 415]),
    op(POST, "images/{id}/import", "modify_image")
        .with_summary("Import image data")
        .with_parameters(&[IF_MATCH])
        .with_body(Json("import"))
        .with_response(202, Nothing)
        .with_errors(&[400, 403, 404, 408, 409, 412, 413]),
    op(GET, "images/{id}/tasks", "get_image")
        .with_summary("List the tasks of an image")
        .with_response(200, Json("image_tasks"))
        .with_errors(&[400, 404]),
    op(GET, "images/{id}/locations", "fetch_image_location")
        .with_summary("List the locations of an image")
        .with_response(200, Json("locations"))
        .with_errors(&[403, 404]),
    op(POST, "images/{id}/locations", "add_image_location")
        .with_summary("Add a location to an image")
        .with_parameters(&[IF_MATCH])
        .with_body(Json("location"))
        .with_response(202, Nothing)
        .with_errors(&[400, 403, 404, 408, 409, 412, 413]),
    op(POST, "images/{id}/actions/deactivate", "deactivate")
        .with_summary("Withhold image data")
        .with_parameters(&[IF_MATCH])
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 409, 412]),
    op(POST, "images/{id}/actions/reactivate", "reactivate")
        .with_summary("Give image data again")
        .with_parameters(&[IF_MATCH])
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 409, 412]),
    op(POST, "images/{id}/actions/restore", "context_is_admin")
        .with_summary("Bring a deleted image back while its data is kept")
        .with_response(204, Nothing)
        .with_errors(&[400, 404]),
    op(GET, "deleted_images", "context_is_admin")
        .with_summary("List deleted images that can be brought back")
        .with_parameters(&[
            Integer("limit", "Images of the page at most"),
            Integer("marker", "Where the page begins, as the link to it says"),
        ])
        .with_response(200, Json("deleted_images"))
        .with_errors(&[400, 403]),
    op(PUT, "images/{id}/tags/{tag}", "modify_image")
        .with_summary("Tag an image")
        .with_parameters(&[IF_MATCH])
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 409, 412, 413]),
    op(DELETE, "images/{id}/tags/{tag}", "modify_image")
        .with_summary("Take a tag off an image")
        .with_parameters(&[IF_MATCH])
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 409, 412]),
    op(GET, "images/{id}/members", "get_members")
        .with_summary("List the members of an image")
        .with_response(200, Json("members"))
        .with_errors(&[400, 403, 404]),
    op(POST, "images/{id}/members", "add_member")
        .with_summary("Share an image with a project")
        .with_parameters(&[IF_MATCH])
        .with_body(Json("new_member"))
        .with_response(200, Json("member"))
        .with_errors(&[400, 403, 404, 408, 409, 412, 413]),
    op(GET, "images/{id}/members/{member}", "get_member")
        .with_summary("Show a member")
        .with_response(200, Json("member"))
        .with_errors(&[400, 403, 404]),
    op(PUT, "images/{id}/members/{member}", "modify_member")
        .with_summary("Accept or reject an image")
        .with_parameters(&[IF_MATCH])
        .with_body(Json("member_status"))
        .with_response(200, Json("member"))
        .with_errors(&[400, 403, 404, 408, 412, 413]),
    op(DELETE, "images/{id}/members/{member}", "delete_member")
        .with_summary("End the sharing with a project")
        .with_parameters(&[IF_MATCH])
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 412]),
    op(DELETE, "stores/{store}/{id}", "delete_image_location")
        .with_summary("Delete an image's data from one store")
        .with_parameters(&[IF_MATCH])
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 409, 412]),
    op(GET, "schemas/metadefs/{name}", "")
        .with_summary("Show a schema of metadata definitions")
        .with_response(200, Json("schema"))
        .with_errors(&[400, 404]),
    op(GET, "schemas/{name}", "")
        .with_summary("Show a schema")
        .with_response(200, Json("schema"))
        .with_errors(&[400, 404]),
    op(GET, "info/import", "")
        .with_summary("List the import methods")
        .with_response(200, Json("import_methods"))
        .with_errors(&[400]),
    op(GET, "info/stores", "")
        .with_summary("List the stores")
        .with_response(200, Json("stores"))
        .with_errors(&[400, 404]),
    op(GET, "info/stores/detail", "stores_info_detail")
        .with_summary("List the stores with their properties")
        .with_response(200, Json("stores"))
        .with_errors(&[400, 403, 404]),
    op(GET, "info/usage", "")
        .with_summary("Show the usage of limits")
        .with_response(200, Json("usage")),
    op(GET, "tasks", "tasks_api_access")
        .with_summary("List tasks")
        .with_parameters(&[
            Integer("limit", "Tasks of the page at most"),
            Query("marker", "Id of the last task of the page before"),
            Query("status", "pending, processing, success or failure"),
            Query("type", "import"),
            Query("sort_key", "created_at: the order is that of their making"),
            Query("sort_dir", "asc or desc"),
        ])
        .with_response(200, Json("tasks"))
        .with_errors(&[400, 403]),
    op(POST, "tasks", "tasks_api_access")
        .with_summary("Make a task")
        .with_body(Json("new_task"))
        .with_response(201, Json("task"))
        .with_errors(&[400, 403, 408, 413, 429]),
    op(GET, "tasks/{id}", "tasks_api_access")
        .with_summary("Show a task")
        .with_response(200, Json("task"))
        .with_errors(&[403, 404]),
    op(DELETE, "tasks/{id}", "tasks_api_access")
        .with_summary("Never: tasks expire by themselves")
        .with_errors(&[403, 404, 405]),
    op(POST, "tasks/{id}/actions/cancel", "tasks_api_access")
        .with_summary("End a task")
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 409]),
    op(GET, "cache", "cache_list")
        .with_summary("List what the cache holds and is to fetch")
        .with_parameters(&[
            Query(
                "detail",
                "true: also what is there in part, and what could not be fetched",
            ),
            EVERYWHERE,
        ])
        .with_response(200, Json("cache"))
        .with_errors(&[400, 403, 404]),
    op(DELETE, "cache", "cache_delete")
        .with_summary("Clear the cache, its queue, or both")
        .with_parameters(&[
            Header(
                "x-image-cache-clear-target",
                "cache, queue, or empty for both",
            ),
            EVERYWHERE,
        ])
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404]),
    op(POST, "cache/clean", "cache_clean")
        .with_summary("Forget images that are gone")
        .with_parameters(&[EVERYWHERE])
        .with_response(200, Nothing)
        .with_errors(&[403, 404]),
    op(POST, "cache/prune", "cache_prune")
        .with_summary("Bring the cache below its bound")
        .with_response(200, Json("pruned"))
        .with_errors(&[403, 404]),
    op(PUT, "cache/{id}", "cache_image")
        .with_summary("Queue an image for the cache")
        .with_parameters(&[EVERYWHERE])
        .with_response(202, Nothing)
        .with_errors(&[400, 403, 404]),
    op(DELETE, "cache/{id}", "cache_delete")
        .with_summary("Drop an image from cache and queue")
        .with_parameters(&[EVERYWHERE])
        .with_response(204, Nothing)
        .with_errors(&[403, 404]),
    op(GET, "cache/nodes/{id}", "list_cached_nodes")
        .with_summary("List the nodes that have an image cached")
        .with_response(200, Json("nodes"))
        .with_errors(&[400, 403, 404]),
    op(PUT, "cache/pins/{id}", "cache_image")
        .with_summary("Fetch an image into the cache, and keep it there")
        .with_parameters(&[EVERYWHERE])
        .with_response(202, Nothing)
        .with_errors(&[400, 403, 404, 409]),
    op(DELETE, "cache/pins/{id}", "cache_delete")
        .with_summary("Let an image leave the cache again")
        .with_parameters(&[EVERYWHERE])
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404]),
    op(GET, "cache/explain/{id}", "cache_list")
        .with_summary("Where the chunks of an image are, or came from for a request")
        .with_parameters(&[EVERYWHERE])
        .with_response(200, Json("explained"))
        .with_errors(&[400, 403, 404]),
    op(GET, "cached_images", "manage_image_cache")
        .with_summary("List cached images")
        .with_response(200, Json("cached_images"))
        .with_errors(&[403]),
    op(DELETE, "cached_images", "manage_image_cache")
        .with_summary("Clear the cache")
        .with_response(200, Json("deleted"))
        .with_errors(&[403]),
    op(DELETE, "cached_images/{id}", "manage_image_cache")
        .with_summary("Drop an image from the cache")
        .with_response(200, Json("null"))
        .with_errors(&[403]),
    op(GET, "queued_images", "manage_image_cache")
        .with_summary("List queued images")
        .with_response(200, Json("queued_images"))
        .with_errors(&[403]),
    op(DELETE, "queued_images", "manage_image_cache")
        .with_summary("Clear the queue")
        .with_response(200, Json("deleted"))
        .with_errors(&[403]),
    op(PUT, "queued_images/{id}", "manage_image_cache")
        .with_summary("Queue an image")
        .with_response(200, Json("null"))
        .with_errors(&[400, 403, 404]),
    op(DELETE, "queued_images/{id}", "manage_image_cache")
        .with_summary("Drop an image from the queue")
        .with_response(200, Json("null"))
        .with_errors(&[403]),
];

const DOWNLOAD: &[Parameter] = &[
    Header(
        "Glimpse-Ticket",
        "?1: the answer has a ticket for /v2/glimpse/v1/events",
    ),
    Query("prefer", "Stores to read from first: a,b"),
    Header("Range", "One range of bytes"),
    Header("If-Range", "The tag that the range is of"),
    Header("If-Match", "Only if the data has this tag"),
    Header("If-None-Match", "Answer 304 if the data has this tag"),
    MAX_STALE,
];
