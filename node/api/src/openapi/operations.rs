//! The table that describes the parameters, bodies and statuses of each method on each routed path. A test fails if it
//! disagrees with the route table in `routes.rs`.

mod metadefs;

use super::operation::{
    Body::{Data, Json, Lines, Nothing, Part, Patch},
    Operation,
    Parameter::{self, Header, Integer, Query},
    api_operation,
};

const GET: &str = "GET";
const HEAD: &str = "HEAD";
const POST: &str = "POST";
const PUT: &str = "PUT";
const PATCH: &str = "PATCH";
const DELETE: &str = "DELETE";

/// The `If-Match` header on writes to an image or its subresources.
const IF_MATCH: Parameter = Header("If-Match", "Proceed only if the image record has this ETag");

/// The header that allows stale image reads.
const MAX_STALE: Parameter = Header(
    "Cache-Control",
    "max-stale=SECONDS: accept a response up to this old; the response reports its age",
);

/// The query parameter that applies a cache request to all nodes.
const EVERYWHERE: Parameter = Query("everywhere", "true: apply to the caches of all nodes");

const ONE_OR_SEVERAL: &str = "Exact value, or in:a,b for any of several";

/// Describes a write to an image that honours `If-Match` and has no request or response body.
const fn openapi_image_write(
    method: &'static str,
    path: &'static str,
    rule: &'static str,
) -> Operation {
    api_operation(method, path, rule)
        .with_parameters(&[IF_MATCH])
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 409, 412])
}

pub(super) fn all_openapi_operations() -> impl Iterator<Item = &'static Operation> {
    OPERATIONS.iter().chain(metadefs::OPERATIONS)
}

/// All operations except those on metadata definitions, in the order of the router's table.
const OPERATIONS: &[Operation] = &[
    api_operation(GET, "images", "get_images")
        .with_summary("List images")
        .with_parameters(&[
            Integer("limit", "Maximum number of images per page"),
            Query("marker", "ID of the last image on the previous page"),
            Query(
                "sort",
                "Sort keys with directions, such as name:asc,created_at:desc",
            ),
            Query("sort_key", "A key to sort by; may be repeated"),
            Query("sort_dir", "asc or desc"),
            Query("name", ONE_OR_SEVERAL),
            Query("id", ONE_OR_SEVERAL),
            Query("status", ONE_OR_SEVERAL),
            Query("disk_format", ONE_OR_SEVERAL),
            Query("container_format", ONE_OR_SEVERAL),
            Query("owner", "Exact value"),
            Query("visibility", "public, private, shared, community or all"),
            Query("member_status", "accepted, pending, rejected or all"),
            Query("protected", "true or false"),
            Query("os_hidden", "true or false"),
            Query(
                "os_glance_last_use",
                "For admins: show the last use, or also sort by it (show, asc or desc)",
            ),
            Integer(
                "os_glance_unused_for",
                "For admins: only images that are unused for this many seconds",
            ),
            Query(
                "os_glance_short_of_copies",
                "For admins: true selects the images that lack copies",
            ),
            Query("tag", "Only images with this tag; may be repeated"),
            Integer("size_min", "Minimum size in bytes"),
            Integer("size_max", "Maximum size in bytes"),
            Query(
                "created_at",
                "A time, or an operator and a time: gt:2026-01-01T00:00:00Z",
            ),
            Query("updated_at", "A time, or an operator and a time"),
            Header(
                "Glimpse-Name-Contains",
                "Only images whose name contains this percent-encoded text, ignoring case",
            ),
            Header(
                "Glimpse-Id-Prefix",
                "Only images whose ID starts with this text",
            ),
            Header(
                "If-None-Match",
                "Return 304 if the page has this ETag, and otherwise show its ETag",
            ),
            MAX_STALE,
        ])
        .with_response(200, Json("images"))
        .with_response(304, Nothing)
        .with_errors(&[400, 403, 409, 412]),
    api_operation(POST, "images", "add_image")
        .with_summary("Create an image")
        .with_body(Json("image"))
        .with_response(201, Json("image"))
        .with_errors(&[400, 403, 408, 409, 413, 429]),
    api_operation(GET, "images/{id}", "get_image")
        .with_summary("Show an image")
        .with_parameters(&[
            Header(
                "If-None-Match",
                "Return 304 if the image record has this ETag",
            ),
            MAX_STALE,
        ])
        .with_response(200, Json("image"))
        .with_response(304, Nothing)
        .with_errors(&[400, 404, 412]),
    api_operation(PATCH, "images/{id}", "modify_image")
        .with_summary("Update an image")
        .with_parameters(&[IF_MATCH])
        .with_body(Patch)
        .with_response(200, Json("image"))
        .with_errors(&[400, 403, 404, 408, 409, 412, 413, 415]),
    openapi_image_write(DELETE, "images/{id}", "delete_image").with_summary("Delete an image"),
    api_operation(GET, "images/{id}/file", "download_image")
        .with_summary("Download image data")
        .with_parameters(DOWNLOAD)
        .with_response(200, Data)
        .with_response(206, Data)
        .with_response(204, Nothing)
        .with_response(304, Nothing)
        .with_errors(&[400, 403, 404, 412, 416]),
    api_operation(HEAD, "images/{id}/file", "download_image")
        .with_summary("Get the headers of a download without the data")
        .with_parameters(DOWNLOAD)
        .with_response(200, Nothing)
        .with_response(204, Nothing)
        .with_response(304, Nothing)
        .with_errors(&[400, 403, 404, 412, 416]),
    api_operation(PUT, "images/{id}/file", "upload_image")
        .with_summary("Upload image data")
        .with_parameters(&[
            IF_MATCH,
            Header("x-image-meta-store", "The store to upload to"),
            Header("x-openstack-image-size", "Image size in bytes"),
            Header(
                "Upload-Complete",
                "Start a resumable upload. ?1: the body is all of the data; ?0: it is the first \
                 part",
            ),
            Header("Upload-Length", "Total upload size in bytes"),
        ])
        .with_body(Data)
        .with_response(204, Nothing)
        .with_response(201, Nothing)
        .with_errors(&[400, 403, 404, 408, 409, 410, 412, 413, 415]),
    api_operation(GET, "images/{id}/uploads/{upload}", "upload_image")
        .with_summary("Get the offset of a resumable upload")
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404]),
    api_operation(HEAD, "images/{id}/uploads/{upload}", "upload_image")
        .with_summary("Get the offset of a resumable upload")
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404]),
    api_operation(PATCH, "images/{id}/uploads/{upload}", "upload_image")
        .with_summary("Append a part to a resumable upload")
        .with_parameters(&[
            IF_MATCH,
            Header("Upload-Offset", "Byte offset at which this part starts"),
            Header(
                "Upload-Complete",
                "?1: this is the last part; ?0: more parts follow",
            ),
            Header("Upload-Length", "Total upload size in bytes"),
            Header(
                "x-glimpse-hashes",
                "Expected hashes of the whole image, sent with the last part: md5=HEX, \
                 sha512=HEX. Required if any part is a delta",
            ),
        ])
        .with_body(Part)
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 408, 409, 410, 412, 413, 415]),
    openapi_image_write(DELETE, "images/{id}/uploads/{upload}", "upload_image")
        .with_summary("Cancel a resumable upload"),
    api_operation(GET, "images/{id}/glimpse/v1/manifest", "download_image")
        .with_summary("Get the manifest (chunk digests) of an image")
        .with_parameters(&[Query(
            "wait",
            "false: return 204 if the manifest would first have to be built from the data",
        )])
        .with_response(200, Data)
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404]),
    api_operation(PUT, "images/{id}/glimpse/v1/delta", "upload_image")
        .with_summary(
            "Upload image data as a delta, which can reuse chunks of images that the caller may \
             download",
        )
        .with_parameters(&[
            IF_MATCH,
            Header("x-image-meta-store", "The store to upload to"),
            Header("x-openstack-image-size", "Image size in bytes; required"),
        ])
        .with_body(Data)
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 408, 409, 410, 412, 413, 415]),
    api_operation(GET, "images/{id}/glimpse/v1/chunks", "download_image")
        .with_summary(
            "Get chunks of image data, each as index (u32), coding (u8: plain, zstd, zeros, \
             block delta, referrals, parts), length (u32) and bytes, little-endian",
        )
        .with_parameters(&[
            Query(
                "at",
                "1 to 64 chunk indexes, such as 3,4,9; required without base",
            ),
            Query(
                "parts",
                "A hexadecimal mask for each chunk in at, such as f,ff00,1. Each bit selects 16 KiB \
                 of the chunk, the lowest bit the first",
            ),
            Query(
                "base",
                "The ID of an image that the caller holds, for block deltas. Without at, the \
                 response is 204, with Glimpse-Delta: ?1 if deltas are worthwhile",
            ),
            Query(
                "held",
                "1 to 64 ranges of the base's chunks that the caller holds, such as 0-9,12-12",
            ),
            Header(
                "Glimpse-Continuation",
                "The continuation token of a running download",
            ),
            Header("Glimpse-Compress", "?0 asks for whole chunks uncompressed"),
        ])
        .with_response(200, Data)
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404]),
    api_operation(GET, "images/{id}/glimpse/v1/bootset", "download_image")
        .with_summary("Get what the most recent boots of an image have read")
        .with_response(200, Json("boot_set"))
        .with_errors(&[400, 403, 404]),
    api_operation(POST, "images/{id}/glimpse/v1/bootset", "download_image")
        .with_summary("Report what a boot has read")
        .with_body(Json("boot"))
        .with_response(200, Json("boot_set"))
        .with_errors(&[400, 403, 404, 408, 409, 413]),
    api_operation(GET, "images/{id}/glimpse/v1/qcow2", "download_image")
        .with_summary("Check that all clusters of a qcow2 image can be decompressed")
        .with_parameters(&[
            Query("disk", "true: also say where the raw disk has data"),
            Query("wait", "false: no boot waits, so decompress at the lowest priority"),
        ])
        .with_response(200, Json("qcow2_check"))
        .with_errors(&[400, 403, 404, 409]),
    api_operation(POST, "images/{id}/glimpse/v1/hold", "download_image")
        .with_summary(
            "Get a token with which the image's chunks stay readable for a time, even if the \
             image is deleted, deactivated or made private",
        )
        .with_parameters(&[
            Query("manifest", "The digest of the manifest of the data to hold"),
            Query(
                "size",
                "The size of that data in bytes; required with manifest",
            ),
            Header(
                "Glimpse-Hold",
                "64 random hexadecimal digits, for a hold that the caller can release",
            ),
        ])
        .with_response(200, Json("hold"))
        .with_errors(&[400, 403, 404, 409]),
    api_operation(PUT, "images/{id}/glimpse/v1/hold/lease", "")
        .with_summary("Renew a hold; needs no auth token")
        .with_parameters(&[Header("Glimpse-Hold", "The token of a hold")])
        .with_response(200, Json("hold"))
        .with_errors(&[400, 403, 404]),
    api_operation(DELETE, "images/{id}/glimpse/v1/hold/lease", "")
        .with_summary("Release a hold; needs no auth token")
        .with_parameters(&[Header("Glimpse-Hold", "The token of a hold")])
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404]),
    api_operation(GET, "images/{id}/glimpse/v1/hold/chunks", "")
        .with_summary("Get chunks of a held image; needs no auth token")
        .with_parameters(&[
            Query("at", "1 to 64 chunk indexes, such as 3,4,9"),
            Header("Glimpse-Hold", "The token of a hold"),
        ])
        .with_response(200, Data)
        .with_errors(&[400, 403, 404]),
    api_operation(POST, "glimpse/v1/events", "")
        .with_summary(
            "Stream the ID of each image whose ticket (Glimpse-Ticket: ?1 on a download) is \
             outdated, until no ticket is left; needs no auth token",
        )
        .with_parameters(&[Header(
            "Glimpse-Subscriber",
            "The subscriber key that came with a ticket",
        )])
        .with_body(Json("tickets"))
        .with_response(200, Lines)
        .with_errors(&[400, 408]),
    api_operation(GET, "glimpse/v1/changes", "get_images")
        .with_summary("Stream a line whenever an active image that the caller can see has changed")
        .with_parameters(&[Query("follow", "Must be images")])
        .with_response(200, Lines)
        .with_errors(&[400, 403]),
    api_operation(GET, "glimpse/v1/peers", "get_images")
        .with_summary("Announce a host that shares chunks, and show the state of its group")
        .with_parameters(&[Header("Glimpse-Host", "The host's address and keys")])
        .with_response(200, Json("peers"))
        .with_errors(&[400, 403, 409]),
    api_operation(PUT, "images/{id}/stage", "modify_image")
        .with_summary("Stage image data for an import")
        .with_parameters(&[IF_MATCH])
        .with_body(Data)
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 408, 409, 412, 413, 415]),
    api_operation(POST, "images/{id}/import", "modify_image")
        .with_summary("Import image data")
        .with_parameters(&[IF_MATCH])
        .with_body(Json("import"))
        .with_response(202, Nothing)
        .with_errors(&[400, 403, 404, 408, 409, 412, 413]),
    api_operation(GET, "images/{id}/tasks", "get_image")
        .with_summary("List the tasks of an image")
        .with_response(200, Json("image_tasks"))
        .with_errors(&[400, 404]),
    api_operation(GET, "images/{id}/locations", "fetch_image_location")
        .with_summary("List the locations of an image")
        .with_response(200, Json("locations"))
        .with_errors(&[403, 404]),
    api_operation(POST, "images/{id}/locations", "add_image_location")
        .with_summary("Add a location to an image")
        .with_parameters(&[IF_MATCH])
        .with_body(Json("location"))
        .with_response(202, Nothing)
        .with_errors(&[400, 403, 404, 408, 409, 412, 413]),
    openapi_image_write(POST, "images/{id}/actions/deactivate", "deactivate")
        .with_summary("Deactivate an image"),
    openapi_image_write(POST, "images/{id}/actions/reactivate", "reactivate")
        .with_summary("Reactivate an image"),
    api_operation(POST, "images/{id}/actions/restore", "context_is_admin")
        .with_summary("Restore a deleted image whose data is still retained")
        .with_response(204, Nothing)
        .with_errors(&[400, 404, 409]),
    api_operation(GET, "deleted_images", "context_is_admin")
        .with_summary("List deleted images that can be restored")
        .with_parameters(&[
            Integer("limit", "Maximum number of images per page"),
            Integer(
                "marker",
                "Start of the page, taken from the link to the next page",
            ),
        ])
        .with_response(200, Json("deleted_images"))
        .with_errors(&[400, 403]),
    openapi_image_write(PUT, "images/{id}/tags/{tag}", "modify_image")
        .with_summary("Tag an image")
        .with_errors(&[400, 403, 404, 409, 412, 413]),
    openapi_image_write(DELETE, "images/{id}/tags/{tag}", "modify_image")
        .with_summary("Remove a tag from an image"),
    api_operation(GET, "images/{id}/members", "get_members")
        .with_summary("List the members of an image")
        .with_response(200, Json("members"))
        .with_errors(&[400, 403, 404]),
    api_operation(POST, "images/{id}/members", "add_member")
        .with_summary("Share an image with a project")
        .with_parameters(&[IF_MATCH])
        .with_body(Json("new_member"))
        .with_response(200, Json("member"))
        .with_errors(&[400, 403, 404, 408, 409, 412, 413]),
    api_operation(GET, "images/{id}/members/{member}", "get_member")
        .with_summary("Show a member")
        .with_response(200, Json("member"))
        .with_errors(&[400, 403, 404]),
    api_operation(PUT, "images/{id}/members/{member}", "modify_member")
        .with_summary("Accept or reject an image")
        .with_parameters(&[IF_MATCH])
        .with_body(Json("member_status"))
        .with_response(200, Json("member"))
        .with_errors(&[400, 403, 404, 408, 412, 413]),
    openapi_image_write(DELETE, "images/{id}/members/{member}", "delete_member")
        .with_summary("Stop sharing an image with a project")
        .with_errors(&[400, 403, 404, 412]),
    openapi_image_write(DELETE, "stores/{store}/{id}", "delete_image_location")
        .with_summary("Delete an image's data from one store"),
    api_operation(GET, "stores/{store}/{id}/tempurl", "generate_image_temp_url")
        .with_summary("Issue a temporary URL for an image's data")
        .with_response(200, Json("temp_url"))
        .with_errors(&[400, 403, 404, 409]),
    api_operation(GET, "schemas/metadefs/{name}", "")
        .with_summary("Show a schema of metadata definitions")
        .with_response(200, Json("schema"))
        .with_errors(&[400, 404]),
    api_operation(GET, "schemas/{name}", "")
        .with_summary("Show a schema")
        .with_response(200, Json("schema"))
        .with_errors(&[400, 404]),
    api_operation(GET, "info/import", "")
        .with_summary("List the import methods")
        .with_response(200, Json("import_methods"))
        .with_errors(&[400]),
    api_operation(GET, "info/import/detail", "import_info_detail")
        .with_summary("List the import methods and plugins")
        .with_response(200, Json("import_details"))
        .with_errors(&[400, 403]),
    api_operation(GET, "info/stores", "")
        .with_summary("List the stores")
        .with_response(200, Json("stores"))
        .with_errors(&[400, 404]),
    api_operation(GET, "info/stores/detail", "stores_info_detail")
        .with_summary("List the stores with their properties")
        .with_response(200, Json("stores"))
        .with_errors(&[400, 403, 404]),
    api_operation(GET, "info/usage", "")
        .with_summary("Show quota limits and usage")
        .with_response(200, Json("usage")),
    api_operation(GET, "tasks", "tasks_api_access")
        .with_summary("List tasks")
        .with_parameters(&[
            Integer("limit", "Maximum number of tasks per page"),
            Query("marker", "ID of the last task on the previous page"),
            Query("status", "pending, processing, success or failure"),
            Query("type", "import"),
            Query("sort_key", "created_at: tasks are sorted by creation time"),
            Query("sort_dir", "asc or desc"),
        ])
        .with_response(200, Json("tasks"))
        .with_errors(&[400, 403]),
    api_operation(POST, "tasks", "tasks_api_access")
        .with_summary("Create a task")
        .with_body(Json("new_task"))
        .with_response(201, Json("task"))
        .with_errors(&[400, 403, 408, 413, 429]),
    api_operation(GET, "tasks/{id}", "tasks_api_access")
        .with_summary("Show a task")
        .with_response(200, Json("task"))
        .with_errors(&[403, 404]),
    api_operation(DELETE, "tasks/{id}", "tasks_api_access")
        .with_summary("Not supported: tasks expire automatically")
        .with_errors(&[403, 404, 405]),
    api_operation(POST, "tasks/{id}/actions/cancel", "tasks_api_access")
        .with_summary("Cancel a task")
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404, 409]),
    api_operation(GET, "cache", "cache_list")
        .with_summary("List cached and queued images")
        .with_parameters(&[
            Query(
                "detail",
                "true: also list partly cached images and failed fetches",
            ),
            EVERYWHERE,
        ])
        .with_response(200, Json("cache"))
        .with_errors(&[400, 403, 404]),
    api_operation(DELETE, "cache", "cache_delete")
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
    api_operation(POST, "cache/clean", "cache_clean")
        .with_summary("Remove cache entries of images that no longer exist")
        .with_parameters(&[EVERYWHERE])
        .with_response(200, Nothing)
        .with_errors(&[403, 404]),
    api_operation(POST, "cache/prune", "cache_prune")
        .with_summary("Shrink the cache to its size limit")
        .with_response(200, Json("pruned"))
        .with_errors(&[403, 404]),
    api_operation(PUT, "cache/{id}", "cache_image")
        .with_summary("Queue an image for the cache")
        .with_parameters(&[EVERYWHERE])
        .with_response(202, Nothing)
        .with_errors(&[400, 403, 404]),
    api_operation(DELETE, "cache/{id}", "cache_delete")
        .with_summary("Remove an image from the cache and the queue")
        .with_parameters(&[EVERYWHERE])
        .with_response(204, Nothing)
        .with_errors(&[403, 404]),
    api_operation(GET, "cache/nodes/{id}", "list_cached_nodes")
        .with_summary("List the nodes that have an image cached")
        .with_response(200, Json("nodes"))
        .with_errors(&[400, 403, 404]),
    api_operation(PUT, "cache/pins/{id}", "cache_image")
        .with_summary("Fetch an image into the cache and pin it")
        .with_parameters(&[EVERYWHERE])
        .with_response(202, Nothing)
        .with_errors(&[400, 403, 404, 409]),
    api_operation(DELETE, "cache/pins/{id}", "cache_delete")
        .with_summary("Unpin an image so that it can be evicted")
        .with_parameters(&[EVERYWHERE])
        .with_response(204, Nothing)
        .with_errors(&[400, 403, 404]),
    api_operation(GET, "cache/explain/{id}", "cache_list")
        .with_summary("Show where an image's chunks are, or where a request read them from")
        .with_parameters(&[EVERYWHERE])
        .with_response(200, Json("explained"))
        .with_errors(&[400, 403, 404]),
    api_operation(GET, "cached_images", "manage_image_cache")
        .with_summary("List cached images")
        .with_response(200, Json("cached_images"))
        .with_errors(&[403]),
    api_operation(DELETE, "cached_images", "manage_image_cache")
        .with_summary("Clear the cache")
        .with_response(200, Json("deleted"))
        .with_errors(&[403]),
    api_operation(DELETE, "cached_images/{id}", "manage_image_cache")
        .with_summary("Remove an image from the cache")
        .with_response(200, Json("null"))
        .with_errors(&[403]),
    api_operation(GET, "queued_images", "manage_image_cache")
        .with_summary("List queued images")
        .with_response(200, Json("queued_images"))
        .with_errors(&[403]),
    api_operation(DELETE, "queued_images", "manage_image_cache")
        .with_summary("Clear the queue")
        .with_response(200, Json("deleted"))
        .with_errors(&[403]),
    api_operation(PUT, "queued_images/{id}", "manage_image_cache")
        .with_summary("Queue an image")
        .with_response(200, Json("null"))
        .with_errors(&[400, 403, 404]),
    api_operation(DELETE, "queued_images/{id}", "manage_image_cache")
        .with_summary("Remove an image from the queue")
        .with_response(200, Json("null"))
        .with_errors(&[403]),
];

const DOWNLOAD: &[Parameter] = &[
    Header(
        "Glimpse-Ticket",
        "?1: return an invalidation token (ticket) for /v2/glimpse/v1/events",
    ),
    Header(
        "Glimpse-Continuation",
        "?1: return a continuation token for the chunk requests of this download",
    ),
    Query("prefer", "Stores to read from first, such as a,b"),
    Header("Range", "A single byte range"),
    Header("If-Range", "Apply Range only if the data has this ETag"),
    Header("If-Match", "Proceed only if the data has this ETag"),
    Header("If-None-Match", "Return 304 if the data has this ETag"),
    MAX_STALE,
];
