//! The conversion table for per-store options. In these rows, the group is the store type, or `store` for options
//! common to all types, and the target key belongs to `[[stores]]`.

use super::{
    converters::{
        boolean, convert_endpoint_interface, convert_mebibytes_to_size, convert_octal_file_mode,
        convert_optional_timeout, integer, list, seconds, text,
    },
    table::{
        Conversion::{self, Combined, Dropped, Key, Lost},
        OptionRow, row,
    },
};

const LISTED: Conversion = Lost("stores of this type are not supported");
const PARTS: Conversion = Dropped("images larger than stores.part_size are uploaded in parts");
const CHECKSUMS: Conversion = Dropped("every part is sent with its checksum (stores.checksums)");
const PROJECT: Conversion = Dropped("the user or application credential determines the project");

/// Returns the row for a store option, whatever the store type.
pub(super) fn find_store_option_conversion(name: &str) -> Option<&'static OptionRow> {
    TABLE.iter().find(|row| row.matches(name))
}

/// The rows for all per-store options.
// Keep each option on one line.
#[rustfmt::skip]
pub(super) const TABLE: &[OptionRow] = &[
    row("file", "filesystem_store_datadir", "", Combined),
    row("file", "filesystem_store_datadirs", "", Combined),
    row("file", "filesystem_store_metadata_file", "", Key("metadata_file", text)),
    row("file", "filesystem_store_file_perm", "0", Key("file_mode", convert_octal_file_mode)),
    row("file", "filesystem_store_chunk_size", "65536", Dropped("files are read and written in blocks of 1 MiB")),
    row("file", "filesystem_thin_provisioning", "", Key("thin_provisioning", boolean)),
    row("file", "filesystem_store_timeout", "0", Key("timeout", convert_optional_timeout)),
    row("file", "filesystem_store_thread_pool_size", "", Key("threads", integer)),
    row("file", "filesystem_store_threadpool_threshold", "75", Dropped("use the store metrics instead")),
    row("http", "https_ca_certificates_file", "", Key("https_ca_certificates_file", text)),
    row("http", "https_insecure", "", Key("https_insecure", boolean)),
    row("http", "http_proxy_information", "", Combined),
    row("rbd", "rbd_store_pool", "", Key("rbd.pool", text)),
    row("rbd", "rbd_store_data_pool", "", Key("rbd.data_pool", text)),
    row("rbd", "rbd_store_user", "", Key("rbd.user", text)),
    row("rbd", "rbd_store_ceph_conf", "", Key("rbd.ceph_conf", text)),
    row("rbd", "rbd_store_chunk_size", "8", Key("part_size", convert_mebibytes_to_size)),
    row("rbd", "rados_connect_timeout", "-1", Key("timeout", convert_optional_timeout)),
    row("rbd", "rbd_thin_provisioning", "", Key("thin_provisioning", boolean)),
    row("s3", "s3_store_host", "", Combined),
    row("s3", "s3_store_access_key", "", Key("s3.access_key", text)),
    row("s3", "s3_store_secret_key", "", Key("s3.secret_key", text)),
    row("s3", "s3_store_bucket", "", Key("s3.bucket", text)),
    row("s3", "s3_store_region_name", "", Key("s3.region", text)),
    row("s3", "s3_store_create_bucket_on_put", "false", Key("s3.create_bucket", boolean)),
    row("s3", "s3_store_bucket_url_format", "auto", Key("s3.addressing", text)),
    row("s3", "s3_store_large_object_size", "100", PARTS),
    row("s3", "s3_store_large_object_chunk_size", "10", Key("part_size", convert_mebibytes_to_size)),
    row("s3", "s3_store_thread_pools", "10", Key("parallel_parts", integer)),
    row("s3", "s3_store_cacert", "", Key("https_ca_certificates_file", text)),
    row("s3", "s3_store_enable_data_integrity_protection", "false", CHECKSUMS),
    row("s3", "s3_store_request_checksum_calculation", "when_required", CHECKSUMS),
    row("s3", "s3_store_response_checksum_validation", "when_required", Dropped("the node verifies what it reads with its own hashes")),
    row("s3", "s3_store_temp_url_enabled", "false", Key("temp_url_enabled", boolean)),
    row("s3", "s3_store_temp_url_expiry", "60", Key("temp_url_expiry", seconds)),
    row("swift", "default_swift_reference", "ref1", Combined),
    row("swift", "swift_store_config_file", "", Combined),
    row("swift", "swift_store_container", "glance", Key("swift.container", text)),
    row("swift", "swift_store_large_object_size", "5120", PARTS),
    row("swift", "swift_store_large_object_chunk_size", "200", Dropped("Glimpse buffers segments in memory; stores.part_size sets their size")),
    row("swift", "swift_store_create_container_on_put", "false", Key("swift.create_container", boolean)),
    row("swift", "swift_store_multi_tenant", "false", Key("swift.multi_tenant", boolean)),
    row("swift", "swift_store_multiple_containers_seed", "0", Key("swift.multiple_containers_seed", integer)),
    row("swift", "swift_store_admin_tenants", "", Key("swift.admin_tenants", list)),
    row("swift", "swift_store_endpoint", "", Key("swift.endpoint", text)),
    row("swift", "swift_store_endpoint_type", "publicURL", Key("swift.interface", convert_endpoint_interface)),
    row("swift", "swift_store_service_type", "object-store", Key("swift.service_type", text)),
    row("swift", "swift_store_region", "", Key("swift.region", text)),
    row("swift", "swift_store_auth_insecure", "false", Key("https_insecure", boolean)),
    row("swift", "swift_store_cacert", "", Key("https_ca_certificates_file", text)),
    row("swift", "swift_store_ssl_compression", "true", Dropped("TLS compression is obsolete")),
    row("swift", "swift_store_retry_get_count", "0", Key("retries", integer)),
    row("swift", "swift_store_expire_soon_interval", "60", Dropped("tokens are renewed before they expire and when they are rejected")),
    row("swift", "swift_store_use_trusts", "true", Key("swift.use_trusts", boolean)),
    row("swift", "swift_buffer_on_upload", "false", Dropped("uploads are not buffered in files")),
    row("swift", "swift_upload_buffer_dir", "", Dropped("uploads are not buffered in files")),
    row("swift", "swift_store_auth_version", "3", Combined),
    row("swift", "swift_store_auth_address", "", Combined),
    row("swift", "swift_store_user", "", Combined),
    row("swift", "swift_store_key", "", Combined),
    row("swift", "swift_store_project_name", "", PROJECT),
    row("swift", "swift_store_project_id", "", PROJECT),
    row("swift", "swift_store_application_credential_id", "", Combined),
    row("swift", "swift_store_application_credential_secret", "", Combined),
    row("cinder", "cinder_*", "", LISTED),
    row("cinder", "rootwrap_config", "", LISTED),
    row("vmware", "vmware_*", "", LISTED),
    row("store", "store_description", "", Key("description", text)),
    row("store", "weight", "0", Key("weight", integer)),
];
