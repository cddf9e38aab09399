//! Definitions of Glance's tables, of Glimpse's own tables, and of the triggers that log changes to Glance's tables in
//! the inbox.

use crate::target::Dialect;

/// The revision of Glance's schema that a new database gets. Glance 2024.1 to 2026.2 use it, and later
/// releases upgrade it.
pub(crate) const GLANCE_REVISION: &str = "2024_1_contract01";
/// The tables of Glance's image cache, which nodes do not use.
pub(crate) const CACHE_TABLES: [&str; 2] = ["node_reference", "cached_images"];
/// The schema revision of Glimpse's own tables. The head row holds 0 while a migration is in progress.
pub(crate) const REVISION: u32 = 1;

/// The definition of a table.
pub(crate) struct Table {
    pub(crate) name: &'static str,
    /// Column definitions. An upper-case word in braces is a placeholder for a type that differs between dialects.
    columns: &'static [&'static str],
    constraints: &'static [&'static str],
    /// The name and the columns of each index.
    indexes: &'static [(&'static str, &'static str)],
    /// What the table's triggers write to `glimpse_inbox`: the kind of object that changed, and the column that holds
    /// that object's ID. `None` if the table has no triggers.
    pub(crate) inbox_subject: Option<(&'static str, Option<&'static str>)>,
}

/// The kinds of object whose changes `glimpse_inbox` reports.
pub(crate) const IMAGE: &str = "image";
pub(crate) const TASK: &str = "task";
pub(crate) const METADEFS: &str = "metadefs";

const ID: &str = "id {SERIAL}";
const IMAGE_ID: &str = "image_id VARCHAR(36) NOT NULL";
const NAMESPACE_ID: &str = "namespace_id INTEGER NOT NULL";
const NAME: &str = "name VARCHAR(80) NOT NULL";
const CREATED: &str = "created_at DATETIME NOT NULL";
const UPDATED: &str = "updated_at DATETIME";
const DELETED_AT: &str = "deleted_at DATETIME";
const DELETED: &str = "deleted BOOLEAN NOT NULL";
const KEY: &str = "PRIMARY KEY (id)";
const IMAGE_FOREIGN_KEY: &str = "FOREIGN KEY (image_id) REFERENCES images (id)";
const NAMESPACE_FOREIGN_KEY: &str = "FOREIGN KEY (namespace_id) REFERENCES metadef_namespaces (id)";

/// Glance's tables. Each comes after the tables that it refers to.
#[rustfmt::skip]
pub(crate) const GLANCE_TABLES: &[Table] = &[
    Table {
        name: "images",
        columns: &[
            "id VARCHAR(36) NOT NULL", "name VARCHAR(255)", "size BIGINT", "status VARCHAR(30) NOT NULL",
            CREATED, UPDATED, DELETED_AT, DELETED, "disk_format VARCHAR(20)", "container_format VARCHAR(20)",
            "checksum VARCHAR(32)", "owner VARCHAR(255)", "min_disk INTEGER NOT NULL", "min_ram INTEGER NOT NULL",
            "protected BOOLEAN NOT NULL DEFAULT 0", "virtual_size BIGINT", "visibility {VISIBILITY} NOT NULL DEFAULT 'shared'",
            "os_hidden BOOLEAN NOT NULL DEFAULT 0", "os_hash_algo VARCHAR(64)", "os_hash_value VARCHAR(128)",
        ],
        constraints: &[KEY],
        indexes: &[
            ("checksum_image_idx", "checksum"), ("ix_images_deleted", "deleted"), ("owner_image_idx", "owner"),
            ("created_at_image_idx", "created_at"), ("updated_at_image_idx", "updated_at"),
            ("visibility_image_idx", "visibility"), ("os_hidden_image_idx", "os_hidden"),
            ("os_hash_value_image_idx", "os_hash_value"),
        ],
        inbox_subject: Some((IMAGE, Some("id"))),
    },
    Table {
        name: "image_properties",
        columns: &[ID, IMAGE_ID, "name VARCHAR(255) NOT NULL", "value TEXT", CREATED, UPDATED, DELETED_AT, DELETED],
        constraints: &[KEY, IMAGE_FOREIGN_KEY, "CONSTRAINT ix_image_properties_image_id_name UNIQUE (image_id, name)"],
        indexes: &[("ix_image_properties_deleted", "deleted"), ("ix_image_properties_image_id", "image_id")],
        inbox_subject: Some((IMAGE, Some("image_id"))),
    },
    Table {
        name: "image_locations",
        columns: &[
            ID, IMAGE_ID, "value TEXT NOT NULL", CREATED, UPDATED, DELETED_AT, DELETED, "meta_data TEXT",
            "status VARCHAR(30) NOT NULL DEFAULT 'active'",
        ],
        constraints: &[KEY, IMAGE_FOREIGN_KEY],
        indexes: &[("ix_image_locations_deleted", "deleted"), ("ix_image_locations_image_id", "image_id")],
        inbox_subject: Some((IMAGE, Some("image_id"))),
    },
    Table {
        name: "image_members",
        columns: &[
            ID, IMAGE_ID, "`member` VARCHAR(255) NOT NULL", "can_share BOOLEAN NOT NULL", CREATED, UPDATED, DELETED_AT, DELETED,
            "status VARCHAR(20) NOT NULL DEFAULT 'pending'",
        ],
        constraints: &[
            KEY, IMAGE_FOREIGN_KEY, "CONSTRAINT image_members_image_id_member_deleted_at_key UNIQUE (image_id, `member`, deleted_at)",
        ],
        indexes: &[
            ("ix_image_members_deleted", "deleted"), ("ix_image_members_image_id", "image_id"),
            ("ix_image_members_image_id_member", "image_id, `member`"),
        ],
        inbox_subject: Some((IMAGE, Some("image_id"))),
    },
    Table {
        name: "image_tags",
        columns: &[ID, IMAGE_ID, "value VARCHAR(255) NOT NULL", CREATED, UPDATED, DELETED_AT, DELETED],
        constraints: &[KEY, IMAGE_FOREIGN_KEY],
        indexes: &[("ix_image_tags_image_id", "image_id"), ("ix_image_tags_image_id_tag_value", "image_id, value")],
        inbox_subject: Some((IMAGE, Some("image_id"))),
    },
    Table {
        name: "tasks",
        columns: &[
            "id VARCHAR(36) NOT NULL", "type VARCHAR(30) NOT NULL", "status VARCHAR(30) NOT NULL", "owner VARCHAR(255) NOT NULL",
            "expires_at DATETIME", CREATED, UPDATED, DELETED_AT, DELETED, "image_id VARCHAR(36)", "request_id VARCHAR(64)",
            "user_id VARCHAR(64)",
        ],
        constraints: &[KEY],
        indexes: &[
            ("ix_tasks_deleted", "deleted"), ("ix_tasks_owner", "owner"), ("ix_tasks_status", "status"), ("ix_tasks_type", "type"),
            ("ix_tasks_updated_at", "updated_at"), ("ix_tasks_image_id", "image_id"),
        ],
        inbox_subject: Some((TASK, Some("id"))),
    },
    Table {
        name: "task_info",
        columns: &["task_id VARCHAR(36) NOT NULL", "input TEXT", "result TEXT", "message TEXT"],
        constraints: &["PRIMARY KEY (task_id)", "FOREIGN KEY (task_id) REFERENCES tasks (id)"],
        indexes: &[],
        inbox_subject: Some((TASK, Some("task_id"))),
    },
    Table {
        name: "metadef_namespaces",
        columns: &[
            ID, "namespace VARCHAR(80) NOT NULL", "display_name VARCHAR(80)", "description TEXT", "visibility VARCHAR(32)",
            "protected BOOLEAN", "owner VARCHAR(255) NOT NULL", CREATED, UPDATED,
        ],
        constraints: &[KEY, "CONSTRAINT uq_metadef_namespaces_namespace UNIQUE (namespace)"],
        indexes: &[("ix_metadef_namespaces_owner", "owner")],
        inbox_subject: Some((METADEFS, None)),
    },
    Table {
        name: "metadef_resource_types",
        columns: &[ID, NAME, "protected BOOLEAN NOT NULL", CREATED, UPDATED],
        constraints: &[KEY, "CONSTRAINT uq_metadef_resource_types_name UNIQUE (name)"],
        indexes: &[],
        inbox_subject: Some((METADEFS, None)),
    },
    Table {
        name: "metadef_namespace_resource_types",
        columns: &[
            "resource_type_id INTEGER NOT NULL", NAMESPACE_ID, "properties_target VARCHAR(80)", "prefix VARCHAR(80)", CREATED, UPDATED,
        ],
        constraints: &[
            "PRIMARY KEY (resource_type_id, namespace_id)", NAMESPACE_FOREIGN_KEY,
            "FOREIGN KEY (resource_type_id) REFERENCES metadef_resource_types (id)",
        ],
        indexes: &[("ix_metadef_ns_res_types_namespace_id", "namespace_id")],
        inbox_subject: Some((METADEFS, None)),
    },
    Table {
        name: "metadef_objects",
        columns: &[ID, NAMESPACE_ID, NAME, "description TEXT", "required TEXT", "json_schema TEXT NOT NULL", CREATED, UPDATED],
        constraints: &[KEY, NAMESPACE_FOREIGN_KEY, "CONSTRAINT uq_metadef_objects_namespace_id_name UNIQUE (namespace_id, name)"],
        indexes: &[("ix_metadef_objects_name", "name")],
        inbox_subject: Some((METADEFS, None)),
    },
    Table {
        name: "metadef_properties",
        columns: &[ID, NAMESPACE_ID, NAME, "json_schema TEXT NOT NULL", CREATED, UPDATED],
        constraints: &[KEY, NAMESPACE_FOREIGN_KEY, "CONSTRAINT uq_metadef_properties_namespace_id_name UNIQUE (namespace_id, name)"],
        indexes: &[("ix_metadef_properties_name", "name")],
        inbox_subject: Some((METADEFS, None)),
    },
    Table {
        name: "metadef_tags",
        columns: &[ID, NAMESPACE_ID, NAME, CREATED, UPDATED],
        constraints: &[KEY, NAMESPACE_FOREIGN_KEY, "CONSTRAINT uq_metadef_tags_namespace_id_name UNIQUE (namespace_id, name)"],
        indexes: &[("ix_metadef_tags_name", "name")],
        inbox_subject: Some((METADEFS, None)),
    },
    Table {
        name: "node_reference",
        columns: &["node_reference_id {BIGSERIAL}", "node_reference_url VARCHAR(255) NOT NULL"],
        constraints: &[
            "PRIMARY KEY (node_reference_id)", "CONSTRAINT uq_node_reference_node_reference_url UNIQUE (node_reference_url)",
        ],
        indexes: &[],
        inbox_subject: None,
    },
    Table {
        name: "cached_images",
        columns: &[
            "id {BIGSERIAL}", IMAGE_ID, "last_accessed DATETIME NOT NULL", "last_modified DATETIME NOT NULL", "size BIGINT NOT NULL",
            "hits INTEGER NOT NULL", "checksum VARCHAR(32)", "node_reference_id BIGINT NOT NULL",
        ],
        constraints: &[
            KEY, "FOREIGN KEY (node_reference_id) REFERENCES node_reference (node_reference_id)",
            "CONSTRAINT ix_cached_images_image_id_node_reference_id UNIQUE (image_id, node_reference_id)",
        ],
        indexes: &[],
        inbox_subject: None,
    },
    Table {
        name: "alembic_version",
        columns: &["version_num VARCHAR(32) NOT NULL"],
        constraints: &["PRIMARY KEY (version_num)"],
        indexes: &[],
        inbox_subject: None,
    },
];

/// Glimpse's own tables, which are described in `ledger`. None has a foreign key to Glance's tables, because that would
/// make Glance's purge fail.
#[rustfmt::skip]
pub(crate) const GLIMPSE_TABLES: &[Table] = &[
    Table {
        name: "glimpse_head",
        columns: &[
            "id INTEGER NOT NULL", "revision INTEGER NOT NULL", "cluster_id VARCHAR(36) NOT NULL", "key_print VARCHAR(8) NOT NULL",
            "forgotten BIGINT NOT NULL DEFAULT 0", "version BIGINT NOT NULL DEFAULT 0", "stamp BIGINT NOT NULL DEFAULT 0",
            "clock BIGINT NOT NULL DEFAULT 0", "newest BIGINT NOT NULL DEFAULT 0", "next_row BIGINT NOT NULL DEFAULT 0",
            "last_sequence BIGINT NOT NULL DEFAULT 0",
        ],
        constraints: &[KEY],
        indexes: &[],
        inbox_subject: None,
    },
    Table {
        name: "glimpse_history",
        columns: &["version {NUMBER} NOT NULL", "stamp BIGINT NOT NULL"],
        constraints: &["PRIMARY KEY (version)"],
        indexes: &[],
        inbox_subject: None,
    },
    Table {
        name: "glimpse_records",
        columns: &["name {NAME} NOT NULL", "version BIGINT NOT NULL", "record LONGBLOB"],
        constraints: &["PRIMARY KEY (name)"],
        indexes: &[("glimpse_records_version", "version, name")],
        inbox_subject: None,
    },
    Table {
        name: "glimpse_inbox",
        columns: &["id {BIGSERIAL}", "kind VARCHAR(8) NOT NULL", "subject VARCHAR(36) NOT NULL"],
        constraints: &[KEY],
        indexes: &[],
        inbox_subject: None,
    },
];

/// Type placeholders, each with its replacement for SQLite and for MySQL.
#[rustfmt::skip]
const TYPE_PLACEHOLDERS: [(&str, &str, &str); 5] = [
    ("{SERIAL}", "INTEGER NOT NULL", "INTEGER NOT NULL AUTO_INCREMENT"),
    ("{BIGSERIAL}", "INTEGER NOT NULL", "BIGINT NOT NULL AUTO_INCREMENT"),
    ("{NUMBER}", "INTEGER", "BIGINT"),
    ("{NAME}", "TEXT", "VARBINARY(700)"),
    ("{VISIBILITY}", "VARCHAR(9)", "ENUM('private', 'public', 'shared', 'community')"),
];

impl Table {
    /// Returns the SQL that creates the table and its indexes unless they exist.
    pub(crate) fn create_sql(&self, dialect: Dialect) -> String {
        let name = self.name;
        let mut body = [self.columns, self.constraints].concat().join(", ");
        for (word, sqlite, mysql) in TYPE_PLACEHOLDERS {
            body = match dialect {
                Dialect::Sqlite => body.replace(word, sqlite),
                Dialect::MySql => body.replace(word, mysql),
            };
        }
        let mut after = String::new();
        for (index, columns) in self.indexes {
            match dialect {
                Dialect::Sqlite => {
                    after += &format!("; CREATE INDEX IF NOT EXISTS {index} ON {name} ({columns})");
                }
                Dialect::MySql => body += &format!(", KEY {index} ({columns})"),
            }
        }
        if dialect == Dialect::MySql {
            after += " ENGINE=InnoDB DEFAULT CHARSET=utf8";
        }
        format!("CREATE TABLE IF NOT EXISTS {name} ({body}){after}")
    }

    /// Returns the names of the columns, quoted where SQL requires that.
    pub(crate) fn column_names(&self) -> impl Iterator<Item = &'static str> {
        self.columns
            .iter()
            .filter_map(|column| column.split(' ').next())
    }

    /// Returns a query that fails if the table lacks one of its columns.
    pub(crate) fn column_check_query(&self) -> String {
        let columns: Vec<&str> = self.column_names().collect();
        format!("SELECT {} FROM {} LIMIT 0", columns.join(", "), self.name)
    }

    /// Returns a query for the highest value of the table's first column, with which its primary key begins.
    pub(crate) fn last_key_query(&self) -> String {
        let column = self.column_names().next().unwrap_or_default();
        format!("SELECT CAST(MAX({column}) AS CHAR) FROM {}", self.name)
    }

    /// Returns the name and the `CREATE TRIGGER` statement of each of the table's triggers.
    pub(crate) fn triggers(&self, dialect: Dialect) -> Vec<(String, String)> {
        let Some((kind, column)) = self.inbox_subject else {
            return Vec::new();
        };
        let log_change = |row: &str| {
            let subject = column.map_or("''".to_owned(), |column| format!("{row}.{column}"));
            format!("INSERT INTO glimpse_inbox (kind, subject) VALUES ('{kind}', {subject});")
        };
        let trigger = |(event, mut body): (&str, String)| {
            let table = self.name;
            let lower = event.to_lowercase();
            // If an operator moves a row to another image, both images change, so log the old image too.
            if let ("UPDATE", Some(column)) = (event, column) {
                let moved = format!("OLD.{column} <> NEW.{column}");
                let old = log_change("OLD");
                body += &match dialect {
                    Dialect::Sqlite => format!(
                        " INSERT INTO glimpse_inbox (kind, subject) SELECT '{kind}', OLD.{column} WHERE {moved};"
                    ),
                    Dialect::MySql => format!(" IF {moved} THEN {old} END IF;"),
                };
            }
            let body = match dialect {
                Dialect::Sqlite => format!("BEGIN {body} END"),
                Dialect::MySql => format!("IF @glimpse IS NULL THEN {body} END IF"),
            };
            let name = format!("glimpse_{table}_{lower}");
            let sql = format!("CREATE TRIGGER {name} AFTER {event} ON {table} FOR EACH ROW {body}");
            (name, sql)
        };
        let events = [("INSERT", "NEW"), ("UPDATE", "NEW"), ("DELETE", "OLD")];
        let events = events.map(|(event, row)| (event, log_change(row)));
        events.map(trigger).into()
    }
}
