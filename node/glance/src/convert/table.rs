//! The table of all Glance options, which defines how each one is converted.

use std::sync::LazyLock;

use toml::Value;

use self::Conversion::{Combined, Dropped, Key, Lost, Removed};
use super::{
    account::LOGIN_OPTIONS,
    converters::{
        ValueConverter, boolean, bytes, convert_bracketed_list, convert_count_quota,
        convert_dict_to_assignments, convert_hours_to_duration, convert_negated_boolean,
        convert_port_list, convert_storage_quota, integer, list, seconds, text,
    },
    draft::Draft,
    store_table, traces, types,
};

/// How a Glance option is converted.
#[derive(Debug, Clone, Copy)]
pub(super) enum Conversion {
    /// The option sets this Glimpse key, using this value converter.
    Key(&'static str, ValueConverter),
    /// Another module converts the option, together with related ones.
    Combined,
    /// The option has been removed from Glance.
    Removed,
    /// The option is not converted, for the given reason, and clients will not notice.
    Dropped(&'static str),
    /// The option is not converted, for the given reason, so the node behaves differently from Glance.
    Lost(&'static str),
}

/// A Glance option and its conversion.
#[derive(Debug, Clone, Copy)]
pub(super) struct OptionRow {
    /// The option's group or, for a per-store option, the store type.
    pub(super) group: &'static str,
    /// The option's name. A trailing `*` matches any suffix.
    pub(super) name: &'static str,
    /// The default value. An option that is set to its default needs no conversion. It is empty where Glimpse has
    /// another default than Glance, so that every value in the file is converted.
    pub(super) default: &'static str,
    /// How the option is converted.
    pub(super) conversion: Conversion,
}

impl OptionRow {
    /// Whether this row is for the option `name`.
    pub(super) fn matches(&self, name: &str) -> bool {
        match self.name.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == self.name,
        }
    }

    /// Converts an option's value into a Glimpse key and value, or reports why it is left out. A default value is
    /// skipped silently.
    pub(super) fn convert_value(
        &self,
        value: &str,
        source: &str,
        draft: &mut Draft,
    ) -> Option<(&'static str, Value)> {
        let is_boolean = matches!(self.default, "true" | "false");
        let is_default = value == self.default
            || is_boolean && types::boolean(value) == types::boolean(self.default);

        match self.conversion {
            Combined if is_boolean => {
                if let Err(why) = boolean(value) {
                    draft.report_lost_option(source, why);
                }
            }
            Combined => {}
            Removed => draft.report_dropped_option(source, REMOVED),
            Key(..) | Dropped(_) | Lost(_) if is_default => {}
            Key(key, convert) => match convert(value) {
                Ok(value) if convert(self.default).is_ok_and(|default| default == value) => {}
                Ok(value) => return Some((key, value)),
                // The list lacks its brackets. Convert it anyway, because dropping it would lift the restriction it
                // sets.
                Err(why @ types::ValueError::NoBrackets) if !value.trim().is_empty() => {
                    let list = convert(&format!("[{}]", value.trim().trim_matches(['[', ']'])));
                    let why = if list.is_ok() {
                        format!("{why}; it is converted as if it had them")
                    } else {
                        why.to_string()
                    };
                    draft.report_lost_option(source, why);
                    return list.ok().map(|list| (key, list));
                }
                Err(why) => draft.report_lost_option(source, why),
            },
            Dropped(why) => draft.report_dropped_option(source, why),
            Lost(why) => draft.report_lost_option(source, why),
        }
        None
    }
}

/// The options whose values accumulate when they are repeated (`MultiStrOpt`).
pub(super) const REPEATABLE: [&str; 3] = ["driver", "filesystem_store_datadirs", "policy_dirs"];

/// A placeholder default for lists whose real default is not empty. It matches no real value, so an explicitly empty
/// list is converted too.
const NON_EMPTY_DEFAULT: &str = "\0";

pub(super) const fn row(
    group: &'static str,
    name: &'static str,
    default: &'static str,
    conversion: Conversion,
) -> OptionRow {
    OptionRow {
        group,
        name,
        default,
        conversion,
    }
}

/// Iterates over all rows, including those for per-store options.
pub(super) fn all_option_conversions() -> impl Iterator<Item = &'static OptionRow> {
    ROWS.iter().chain(store_table::TABLE)
}

/// Returns the row for an option, preferring an exact match to a wildcard.
pub(super) fn find_glance_option_conversion(group: &str, name: &str) -> Option<&'static OptionRow> {
    let of_group = || all_option_conversions().filter(|row| row.group == group);
    let exact = of_group().find(|row| row.name == name);
    exact.or_else(|| of_group().find(|row| row.matches(name)))
}

/// Returns true if Glance defines a group with this name. Store groups are named by the operator and do not count.
pub(super) fn is_glance_option_group(group: &str) -> bool {
    ROWS.iter().any(|row| row.group == group)
}

/// Returns a rank and the current group and name for an option that may be given by a deprecated name. The rank is 0 if
/// the given name is current, and higher if it is deprecated.
pub(super) fn resolve_deprecated_name<'a>(
    group: &'a str,
    name: &'a str,
) -> (usize, &'a str, &'a str) {
    for (index, (old, new)) in RENAMED.iter().enumerate() {
        if old.1 == name && old.0 == group {
            return (index + 1, new.0, new.1);
        }
        if old.1 == name && old.0 == "*" && group != "DEFAULT" {
            return (index + 1, group, new.1);
        }
    }
    (0, group, name)
}

/// The group and name of an option.
type OptionName = (&'static str, &'static str);

/// Pairs of deprecated and current option names. `*` stands for any group that holds a Keystone account.
#[rustfmt::skip]
const RENAMED: &[(OptionName, OptionName)] = &[
    (("DEFAULT", "container_formats"), ("image_format", "container_formats")),
    (("DEFAULT", "disk_formats"), ("image_format", "disk_formats")),
    (("DEFAULT", "task_time_to_live"), ("task", "task_time_to_live")),
    (("DEFAULT", "sql_connection"), ("database", "connection")),
    (("database", "sql_connection"), ("database", "connection")),
    (("sql", "connection"), ("database", "connection")),
    (("DEFAULT", "notification_driver"), ("oslo_messaging_notifications", "driver")),
    (("DEFAULT", "policy_file"), ("oslo_policy", "policy_file")),
    (("DEFAULT", "policy_dirs"), ("oslo_policy", "policy_dirs")),
    (("DEFAULT", "flavor"), ("paste_deploy", "flavor")),
    (("keystone_authtoken", "auth_uri"), ("keystone_authtoken", "www_authenticate_uri")),
    (("keystone_authtoken", "memcache_servers"), ("keystone_authtoken", "memcached_servers")),
    (("*", "auth_plugin"), ("*", "auth_type")),
    (("*", "user-name"), ("*", "username")),
    (("*", "user_name"), ("*", "username")),
    (("*", "tenant-name"), ("*", "project_name")),
    (("*", "tenant_name"), ("*", "project_name")),
    (("*", "tenant-id"), ("*", "project_id")),
    (("*", "tenant_id"), ("*", "project_id")),
    (("image_import_opts", "image_import_plugin"), ("image_import_opts", "image_import_plugins")),
];

const REMOVED: &str = "is no longer an option, and Glance ignores it too";
const LOG: Conversion =
    Dropped("Glimpse has only the keys of [log]; use logrotate to rotate log.file");
const SCRUB: Conversion = Dropped("data of deleted images is removed by [workers.reaper]");
const TOKENS: Conversion = Dropped("each node caches tokens in its own memory");
const POOL: Conversion = Dropped("Glimpse manages its own chunk cache, limited by cache.size");
const NO_RPC: Conversion = Dropped("Glimpse makes no RPC calls");
const TLS_VERSIONS: Conversion =
    Dropped("Glimpse uses TLS 1.2 or 1.3, whichever the broker prefers");
const DATABASE: Conversion = Dropped("the node has its own settings in [registry]");
const KEYS: Conversion = Dropped("Glimpse does not create keys");
const CATALOG: Conversion = Dropped("the catalog is read from auth.keystone.auth_url");

/// The group of the RabbitMQ driver's options.
pub(super) const RABBIT: &str = "oslo_messaging_rabbit";

/// Glance's logging options that have no default.
const LOG_OPTIONS: &str = "log_config_append log_config logfile logdir use_stderr log_color log_date_format \
    log_format logging_* default_log_levels instance_* rate_limit_*";

/// The options that older releases of Glance had in `[DEFAULT]`.
const REMOVED_OPTIONS: &str = "verbose workers backlog tcp_keepidle http_keepalive max_header_line \
    enable_v1_api enable_v2_api enable_v3_api enable_v1_registry enable_v2_registry enable_image_import \
    owner_is_tenant admin_role data_api registry_* use_user_token \
    send_identity_headers default_store";

/// The options that older releases of Glance had in `[keystone_authtoken]`.
const REMOVED_AUTHTOKEN_OPTIONS: &str = "identity_uri admin_* auth_host auth_port auth_protocol signing_dir check_revocations_for_cached \
    hash_algorithms";

/// The conversion rows for all options except per-store ones. They come from `TABLE` and from the lists of option
/// names, such as `LOG_OPTIONS`, whose members all share one conversion.
static ROWS: LazyLock<Vec<OptionRow>> = LazyLock::new(|| {
    let mut rows = TABLE.to_vec();
    for (group, names, conversion) in [
        ("DEFAULT", LOG_OPTIONS, LOG),
        ("DEFAULT", REMOVED_OPTIONS, Removed),
        ("keystone_authtoken", LOGIN_OPTIONS, Combined),
        ("keystone_authtoken", REMOVED_AUTHTOKEN_OPTIONS, Removed),
    ] {
        for name in names.split(' ') {
            rows.push(row(group, name, "", conversion));
        }
    }
    rows
});

/// The conversion rows for the options that are listed individually.
// Keep each option on one line.
#[rustfmt::skip]
const TABLE: &[OptionRow] = &[
    // The API.
    row("DEFAULT", "bind_host", "0.0.0.0", Combined),
    row("DEFAULT", "bind_port", "9292", Combined),
    row("DEFAULT", "cert_file", "", Key("api.tls.cert", text)),
    row("DEFAULT", "key_file", "", Key("api.tls.key", text)),
    row("DEFAULT", "ca_file", "", Lost("the API does not request client certificates")),
    row("DEFAULT", "public_endpoint", "", Key("api.public_endpoint", text)),
    row("DEFAULT", "worker_self_reference_url", "", Dropped("is the Glance worker's URL; to run alongside Glance, set registry.worker_self_reference_url to the node's URL")),
    row("DEFAULT", "limit_param_default", "25", Key("limits.limit_param_default", integer)),
    row("DEFAULT", "api_limit_max", "1000", Key("limits.api_limit_max", integer)),
    row("DEFAULT", "allow_anonymous_access", "false", Key("auth.allow_anonymous", boolean)),
    row("DEFAULT", "max_request_id_length", "64", Key("limits.max_request_id_length", integer)),
    row("DEFAULT", "hashing_algorithm", "sha512", Key("api.hashing_algorithm", text)),
    row("DEFAULT", "do_secure_hash", "true", Key("locations.do_secure_hash", boolean)),
    row("DEFAULT", "http_retries", "3", Key("locations.http_retries", integer)),
    row("DEFAULT", "max_concurrent_range_requests", "8", Key("api.max_concurrent_range_requests", integer)),
    row("DEFAULT", "show_image_direct_url", "false", Key("api.show_image_direct_url", boolean)),
    row("DEFAULT", "show_multiple_locations", "false", Key("api.show_multiple_locations", boolean)),
    row("DEFAULT", "enabled_backends", "", Combined),
    row("DEFAULT", "enabled_import_methods", NON_EMPTY_DEFAULT, Key("import.methods", convert_bracketed_list)),
    row("DEFAULT", "node_staging_uri", "file:///tmp/staging/", Combined),
    row("DEFAULT", "client_socket_timeout", "900", Combined),
    row("DEFAULT", "graceful_shutdown_timeout", "60", Combined),
    // Limits.
    row("DEFAULT", "image_member_quota", "128", Key("limits.image_member_quota", convert_count_quota)),
    row("DEFAULT", "image_property_quota", "128", Key("limits.image_property_quota", convert_count_quota)),
    row("DEFAULT", "image_tag_quota", "128", Key("limits.image_tag_quota", convert_count_quota)),
    row("DEFAULT", "image_location_quota", "10", Key("limits.image_location_quota", convert_count_quota)),
    row("DEFAULT", "image_size_cap", "", Key("limits.image_size_cap", bytes)),
    row("DEFAULT", "user_storage_quota", "0", Key("limits.user_storage_quota", convert_storage_quota)),
    row("DEFAULT", "use_keystone_limits", "false", Key("limits.unified", boolean)),
    // Deletion.
    row("DEFAULT", "delayed_delete", "false", Combined),
    row("DEFAULT", "scrub_time", "0", Combined),
    row("DEFAULT", "scrub_pool_size", "1", SCRUB),
    row("DEFAULT", "wakeup_time", "300", Combined),
    row("DEFAULT", "daemon", "false", SCRUB),
    row("DEFAULT", "restore", "", SCRUB),
    // Cache.
    row("DEFAULT", "image_cache_dir", "", Combined),
    row("DEFAULT", "image_cache_driver", "centralized_db", POOL),
    row("DEFAULT", "image_cache_max_size", "10737418240", Combined),
    row("DEFAULT", "image_cache_stall_time", "86400", POOL),
    row("DEFAULT", "image_cache_sqlite_db", "cache.db", POOL),
    // Properties.
    row("DEFAULT", "property_protection_file", "", Combined),
    row("DEFAULT", "property_protection_rule_format", "roles", Key("auth.property_protection_rule_format", text)),
    // Notifications.
    row("DEFAULT", "default_publisher_id", "image.localhost", Key("notifications.publisher_id", text)),
    row("DEFAULT", "disabled_notifications", "", Key("notifications.disabled", list)),
    row("DEFAULT", "transport_url", "", Combined),
    row("DEFAULT", "control_exchange", "glance", Key("notifications.amqp.exchange", text)),
    row("DEFAULT", "rpc_*", "", NO_RPC),
    row("DEFAULT", "executor_thread_pool_size", "", NO_RPC),
    row("oslo_messaging_notifications", "driver", "", Combined),
    row("oslo_messaging_notifications", "topics", "notifications", Key("notifications.amqp.topics", list)),
    row("oslo_messaging_notifications", "transport_url", "", Combined),
    row("oslo_messaging_notifications", "retry", "-1", Dropped("events are retried until the backlog is full")),
    row(RABBIT, "amqp_durable_queues", "false", Key("notifications.amqp.durable_queues", boolean)),
    row(RABBIT, "amqp_auto_delete", "false", Key("notifications.amqp.auto_delete", boolean)),
    row(RABBIT, "rabbit_ha_queues", "false", Key("notifications.amqp.ha_queues", boolean)),
    row(RABBIT, "rabbit_quorum_queue", "false", Key("notifications.amqp.quorum_queues", boolean)),
    row(RABBIT, "rabbit_quorum_delivery_limit", "0", Key("notifications.amqp.quorum_delivery_limit", integer)),
    row(RABBIT, "rabbit_quorum_max_memory_length", "0", Key("notifications.amqp.quorum_max_memory_length", integer)),
    row(RABBIT, "rabbit_quorum_max_memory_bytes", "0", Key("notifications.amqp.quorum_max_memory_bytes", integer)),
    row(RABBIT, "heartbeat_timeout_threshold", "60", Key("notifications.amqp.heartbeat_timeout", seconds)),
    row(RABBIT, "ssl", "false", Key("notifications.amqp.tls", boolean)),
    row(RABBIT, "ssl_ca_file", "", Key("notifications.amqp.ca_file", text)),
    row(RABBIT, "ssl_cert_file", "", Key("notifications.amqp.cert_file", text)),
    row(RABBIT, "ssl_key_file", "", Key("notifications.amqp.key_file", text)),
    row(RABBIT, "ssl_enforce_hostname_verification", "true", Lost("the broker's certificate must name its host")),
    row(RABBIT, "ssl_version", "", TLS_VERSIONS),
    row(RABBIT, "tls_minimum_version", "1.2", TLS_VERSIONS),
    row(RABBIT, "tls_maximum_version", "1.3", TLS_VERSIONS),
    row(RABBIT, "rabbit_login_method", "AMQPLAIN", Dropped("Glimpse logs in with PLAIN")),
    row(RABBIT, "kombu_compression", "", Dropped("messages are not compressed")),
    row(RABBIT, "*", "", Dropped("it concerns RPC, consumers or oslo.messaging's own connections")),
    row("oslo_messaging_kafka", "*", "", Dropped("Glimpse does not support Kafka")),
    // Logging.
    row("DEFAULT", "debug", "false", Combined),
    row("DEFAULT", "use_json", "false", Combined),
    row("DEFAULT", "watch_log_file", "false", LOG),
    row("DEFAULT", "use_syslog", "false", LOG),
    row("DEFAULT", "syslog_log_facility", "LOG_USER", LOG),
    row("DEFAULT", "use_journal", "false", Combined),
    row("DEFAULT", "log_file", "", Combined),
    row("DEFAULT", "log_dir", "", Combined),
    row("DEFAULT", "use_eventlog", "false", LOG),
    row("DEFAULT", "log_rotate_interval", "1", LOG),
    row("DEFAULT", "log_rotate_interval_type", "days", LOG),
    row("DEFAULT", "log_rotation_type", "none", LOG),
    row("DEFAULT", "max_logfile_count", "30", LOG),
    row("DEFAULT", "max_logfile_size_mb", "200", LOG),
    row("DEFAULT", "publish_errors", "false", LOG),
    row("DEFAULT", "fatal_deprecations", "false", LOG),
    row("DEFAULT", "pydev_worker_debug_*", "", Dropped("is only for debugging Glance")),
    // Secrets.
    row("DEFAULT", "config_source", "", Lost("options from remote files and key managers are not read")),
    row("DEFAULT", "metadata_encryption_key", "", Combined),
    row("DEFAULT", "digest_algorithm", "sha256", Dropped("is only for the signatures of old clients")),
    row("DEFAULT", "metadata_source_path", "/etc/glance/metadefs/", Dropped("load the definitions with `glimpse metadefs load`")),
    // Formats.
    row("image_format", "container_formats", NON_EMPTY_DEFAULT, Key("image_format.container_formats", list)),
    row("image_format", "disk_formats", NON_EMPTY_DEFAULT, Key("image_format.disk_formats", list)),
    row("image_format", "allowed_upload_formats", "", Key("image_format.allowed_upload_formats", list)),
    row("image_format", "vmdk_allowed_types", NON_EMPTY_DEFAULT, Key("image_format.vmdk_allowed_types", list)),
    row("image_format", "require_image_format_match", "true", Key("image_format.require_image_format_match", boolean)),
    row("image_format", "gpt_safety_checks_nonfatal", "", Key("image_format.gpt_safety_checks_nonfatal", list)),
    // Tasks and import.
    row("task", "task_time_to_live", "48", Key("import.task_time_to_live", convert_hours_to_duration)),
    row("task", "task_executor", "taskflow", Dropped("Glimpse has its own task executor")),
    row("task", "work_dir", "", Dropped("tasks use the staging directory")),
    row("task", "eventlet_executor_pool_size", "", Removed),
    row("taskflow_executor", "engine_mode", "parallel", Dropped("Glimpse has its own task executor")),
    row("taskflow_executor", "max_workers", "10", Dropped("see import.concurrent_jobs")),
    row("taskflow_executor", "conversion_format", "", Lost("only the import API converts images; the legacy tasks API does not")),
    row("wsgi", "task_pool_threads", "16", Key("import.concurrent_jobs", integer)),
    row("wsgi", "python_interpreter", "", Dropped("Glimpse does not use Python")),
    row("image_import_opts", "image_import_plugins", "[]", Key("import.plugins", convert_bracketed_list)),
    row("image_import_opts", "max_parallel_stores", "1", Key("import.max_parallel_stores", integer)),
    row("image_conversion", "output_format", "raw", Key("import.conversion.output_format", text)),
    row("inject_metadata_properties", "ignore_user_roles", "admin", Key("import.inject.ignore_user_roles", list)),
    row("inject_metadata_properties", "inject", "", Key("import.inject.properties", convert_dict_to_assignments)),
    row("glance_download_properties", "extra_properties", "[hw_,trait:,os_distro,os_secure_boot,os_type]", Key("import.glance_download.extra_properties", convert_bracketed_list)),
    row("import_filtering_opts", "allowed_schemes", "[http,https]", Key("import.uri_filter.allowed_schemes", convert_bracketed_list)),
    row("import_filtering_opts", "disallowed_schemes", "[]", Key("import.uri_filter.disallowed_schemes", convert_bracketed_list)),
    row("import_filtering_opts", "allowed_hosts", "[]", Key("import.uri_filter.allowed_hosts", convert_bracketed_list)),
    row("import_filtering_opts", "disallowed_hosts", "[]", Key("import.uri_filter.disallowed_hosts", convert_bracketed_list)),
    row("import_filtering_opts", "allowed_ports", "[80,443]", Key("import.uri_filter.allowed_ports", convert_port_list)),
    row("import_filtering_opts", "disallowed_ports", "[]", Key("import.uri_filter.disallowed_ports", convert_port_list)),
    // General store options. Per-store options are in `store_table.rs`.
    row("glance_store", "stores", "file,http", Combined),
    row("glance_store", "default_store", "file", Combined),
    row("glance_store", "default_backend", "", Combined),
    row("glance_store", "store_capabilities_update_min_interval", "0", Dropped("a store's capabilities are checked when it is used")),
    row("os_glance_staging_store", "filesystem_store_datadir", "/var/lib/glance/os_glance_staging_store", Combined),
    row("os_glance_staging_store", "*", "", Dropped("only the directory of the staging store is used")),
    row("os_glance_tasks_store", "*", "", Dropped("tasks use the staging directory")),
    // The paste pipeline and the database.
    row("paste_deploy", "flavor", "", Combined),
    row("paste_deploy", "config_file", "", Combined),
    row("database", "connection", "", Combined),
    row("database", "connection_parameters", "", Combined),
    row("database", "*", "", DATABASE),
    // Identity.
    row("keystone_authtoken", "www_authenticate_uri", "", Key("auth.keystone.www_authenticate_uri", text)),
    row("keystone_authtoken", "auth_type", "password", Combined),
    row("keystone_authtoken", "interface", "internal", Dropped("Glimpse calls Keystone directly at auth_url")),
    row("keystone_authtoken", "region_name", "", Dropped("Glimpse calls Keystone directly at auth_url")),
    row("keystone_authtoken", "cafile", "", Key("auth.keystone.cafile", text)),
    row("keystone_authtoken", "certfile", "", Key("auth.keystone.certfile", text)),
    row("keystone_authtoken", "keyfile", "", Key("auth.keystone.keyfile", text)),
    row("keystone_authtoken", "insecure", "false", Key("auth.keystone.insecure", boolean)),
    row("keystone_authtoken", "http_connect_timeout", "", Key("auth.keystone.http_connect_timeout", seconds)),
    row("keystone_authtoken", "http_request_max_retries", "3", Key("auth.keystone.http_request_max_retries", integer)),
    row("keystone_authtoken", "memcached_servers", "", TOKENS),
    row("keystone_authtoken", "memcache_*", "", TOKENS),
    row("keystone_authtoken", "cache", "", TOKENS),
    row("keystone_authtoken", "cache_*", "", TOKENS),
    row("keystone_authtoken", "use_oslo_cache", "", TOKENS),
    row("keystone_authtoken", "token_cache_time", "300", Key("auth.keystone.token_cache_time", seconds)),
    row("keystone_authtoken", "include_service_catalog", "true", Dropped("Glimpse does not read the caller's service catalog")),
    row("keystone_authtoken", "enforce_token_bind", "permissive", Key("auth.keystone.enforce_token_bind", text)),
    row("keystone_authtoken", "service_token_roles", "service", Key("auth.keystone.service_token_roles", list)),
    row("keystone_authtoken", "service_token_roles_required", "true", Key("auth.keystone.service_token_roles_required", boolean)),
    row("keystone_authtoken", "service_type", "image", Key("auth.keystone.service_type", text)),
    row("keystone_authtoken", "delay_auth_decision", "true", Dropped("only allow_anonymous_access controls anonymous access")),
    row("keystone_authtoken", "auth_version", "", Dropped("Glimpse always uses Identity API v3")),
    // Policy and limits.
    row("oslo_policy", "policy_file", "policy.yaml", Combined),
    row("oslo_policy", "policy_dirs", "policy.d", Combined),
    row("oslo_policy", "policy_default_rule", "default", Lost("the default rule is always named \"default\"")),
    row("oslo_policy", "enforce_new_defaults", "true", Key("auth.enforce_new_defaults", boolean)),
    row("oslo_policy", "enforce_scope", "true", Lost("token scopes are always enforced")),
    row("oslo_policy", "remote_content_type", "application/x-www-form-urlencoded", Key("auth.remote.content_type", text)),
    row("oslo_policy", "remote_ssl_verify_server_crt", "", Key("auth.remote.ssl_verify_server_crt", boolean)),
    row("oslo_policy", "remote_ssl_ca_crt_file", "", Key("auth.remote.ssl_ca_crt_file", text)),
    row("oslo_policy", "remote_ssl_client_crt_file", "", Key("auth.remote.ssl_client_crt_file", text)),
    row("oslo_policy", "remote_ssl_client_key_file", "", Key("auth.remote.ssl_client_key_file", text)),
    row("oslo_policy", "remote_timeout", "", Key("auth.remote.timeout", seconds)),
    row("oslo_limit", "*", "", Combined),
    // Middleware.
    row("cors", "allowed_origin", "", Key("api.cors.allowed_origin", list)),
    row("cors", "allow_credentials", "true", Combined),
    row("cors", "expose_headers", NON_EMPTY_DEFAULT, Key("api.cors.expose_headers", list)),
    row("cors", "max_age", "3600", Key("api.cors.max_age", seconds)),
    row("cors", "allow_methods", NON_EMPTY_DEFAULT, Key("api.cors.allow_methods", list)),
    row("cors", "allow_headers", NON_EMPTY_DEFAULT, Key("api.cors.allow_headers", list)),
    row("oslo_middleware", "enable_proxy_headers_parsing", "false", Key("api.enable_proxy_headers_parsing", boolean)),
    row("oslo_middleware", "max_request_body_size", "114688", Dropped("Glance's default pipelines ignore it too; see limits.json_body")),
    row("oslo_middleware", "secure_proxy_ssl_header", "", Removed),
    row(traces::GROUP, "enabled", "false", Combined),
    row(traces::GROUP, "otlp_endpoint", "http://localhost:4318", Combined),
    row(traces::GROUP, "otlp_protocol", "http/protobuf", Combined),
    row(traces::GROUP, "service_name", "glance-api", Combined),
    row(traces::GROUP, "sampling_rate", "1.0", Combined),
    row(traces::GROUP, "insecure", "false", Lost("the collector's certificate is always verified; see tracing.ca_file")),
    row("healthcheck", "backends", "", Combined),
    row("healthcheck", "disable_by_file_path", "", Combined),
    row("healthcheck", "disable_by_file_paths", "", Combined),
    row("healthcheck", "enable_by_file_paths", "", Combined),
    row("healthcheck", "allowed_source_ranges", "", Key("api.healthcheck_allowed_sources", list)),
    row("healthcheck", "ignore_proxied_requests", "false", Key("api.healthcheck_ignore_proxied", boolean)),
    row("healthcheck", "detailed", "false", Dropped("only the admin listener shows details of a node")),
    row("healthcheck", "path", "/healthcheck", Removed),
    // The key manager.
    row("key_manager", "backend", "barbican", Combined),
    row("key_manager", "api_class", "", Combined),
    row("key_manager", "auth_url", "", CATALOG),
    row("key_manager", "*", "", Lost("Barbican is the only supported key manager")),
    row("barbican", "barbican_endpoint", "", Key("key_manager.endpoint", text)),
    row("barbican", "barbican_api_version", "", Dropped("Glimpse always uses Barbican API v1")),
    row("barbican", "barbican_endpoint_type", "public", Key("key_manager.interface", text)),
    row("barbican", "barbican_region_name", "", Key("key_manager.region_name", text)),
    row("barbican", "auth_endpoint", "http://localhost/identity/v3", CATALOG),
    row("barbican", "retry_delay", "1", KEYS),
    row("barbican", "number_of_retries", "60", KEYS),
    row("barbican", "verify_ssl", "true", Key("key_manager.insecure", convert_negated_boolean)),
    row("barbican", "verify_ssl_path", "", Key("key_manager.cafile", text)),
    row("barbican", "send_service_user_token", "false", Lost("Glimpse does not send a service token with the caller's token")),
    row("barbican", "*", "", Dropped("Glance ignores it too")),
    row("barbican_service_user", "*", "", Dropped("see [barbican] send_service_user_token")),
    row("vault", "*", "", Lost("Barbican is the only supported key manager")),
    row("profiler", "*", "", Dropped("is only for debugging Glance")),
    row("oslo_concurrency", "*", "", Dropped("Glimpse does not use oslo.concurrency lock files")),
    row("oslo_reports", "*", "", Dropped("use the admin listener for diagnostics")),
    // Glimpse's own keys.
    row(super::direct::OWN_GROUP, "*", "", Combined),
    // Options that appear only in old configuration files.
    row("DEFAULT", "allow_additional_image_properties", "true", Lost("clients can set any property, which Glance 2024.1 does not allow; use property protections")),
    row("DEFAULT", "location_strategy", "location_order", Lost("locations are not ordered by store type, as they are in Glance 2024.1; set each store's weight")),
    row("store_type_location_strategy", "*", "", Removed),
];
