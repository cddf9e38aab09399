//! Database errors, classified by how the caller should react to them.

use std::io::ErrorKind;

use glimpse_registry::outcome::Rejection;
use glimpse_replication::{Fault, Unavailable};
use sqlx::mysql::MySqlDatabaseError;

/// Why a database operation failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The connection failed or timed out. The outcome of a commit in progress is unknown.
    #[error("the database is unreachable: {0}")]
    Lost(String),
    /// A deadlock, a lock wait timeout or a failed Galera certification. The transaction can be retried.
    #[error("the database aborted the transaction: {0}")]
    Conflict(String),
    /// The server does not accept writes.
    #[error("the database is read-only: {0}")]
    ReadOnly(String),
    /// The database's disk is full.
    #[error("the database is full: {0}")]
    Full(String),
    /// A value does not fit its column or exceeds a size limit.
    #[error("the database cannot store the value: {0}")]
    Unstorable(String),
    /// A row with the same unique key already exists.
    #[error("the database reported a duplicate key: {0}")]
    Duplicate(String),
    /// The schema is not the one that this version needs.
    #[error("{0}")]
    Schema(String),
    /// The database lacks commits that this node has seen.
    #[error(
        "the database is missing committed changes: it is at change {has} and lacks change {seen}, which this node \
         has seen. Unless it catches up, a node soon continues with what it has; see docs/reference/database.md, \
         \"When the database goes back in time\""
    )]
    WentBack {
        /// The version that the database is at.
        has: u64,
        /// The version that this node has seen.
        seen: u64,
    },
    /// This node has missed more commits than the database's change history keeps, so it must rebuild its mirror.
    #[error(
        "this node has missed more changes than the database keeps (registry.history); restart the node to rebuild \
         its local mirror"
    )]
    Forgotten,
    /// An import or export would lose or duplicate data. The message says what to do.
    #[error("{0}")]
    InTheWay(String),
    /// Changes by other writers, such as Glance, were still being applied when the request's deadline passed.
    #[error("changes that other services wrote to the database are still being loaded")]
    Busy,
    /// Any other error from the server, such as a wrong password or a missing privilege.
    #[error("the database rejected the request: {0}")]
    Refused(String),
    /// The mirror, which is this node's local copy of the database's records, has failed.
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// Part of the error that MariaDB reports for a valid trigger after a statement was killed while opening the trigger's
/// table. Galera kills statements that lose a conflict. MariaDB keeps the table open in that state and rejects the next
/// write to it.
pub(crate) const STALE_TRIGGER_ERROR: &str = "has an error in its body";

/// A result whose default error is this crate's.
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

impl From<sqlx::Error> for Error {
    fn from(error: sqlx::Error) -> Self {
        let Some(reported) = error.as_database_error() else {
            // A rejected TLS certificate is reported as `InvalidData`, and is not a lost connection.
            let is_lost = matches!(&error, sqlx::Error::Io(cause) if cause.kind() != ErrorKind::InvalidData)
                || matches!(error, sqlx::Error::Protocol(_) | sqlx::Error::WorkerCrashed);
            let kind = if is_lost { Self::Lost } else { Self::Refused };
            return kind(append_error_advice(glimpse_base::tls::describe_error(
                &error,
            )));
        };
        let kind = match reported.try_downcast_ref::<MySqlDatabaseError>() {
            Some(reported) => classify_mysql_error(reported.number(), reported.message()),
            None => {
                classify_sqlite_error(reported.code().map_or(0, |code| code.parse().unwrap_or(0)))
            }
        };
        kind(append_error_advice(reported.message().to_owned()))
    }
}

/// Substrings of errors from the server or rustls, each with advice for the operator.
const ADVICE: [(&str, &str); 6] = [
    (
        "specified as a definer",
        "Give the user in registry.url permission to create triggers, and run `glimpse registry migrate`",
    ),
    (
        "connection is locked to hostgroup",
        "Change ProxySQL's query rules so that all of this user's statements go to the writer's hostgroup",
    ),
    (
        "Unknown prepared statement handler",
        "If this persists, a proxy loses prepared statements: turn off its multiplexing for this user",
    ),
    (
        "log_bin_trust_function_creators",
        "Set log_bin_trust_function_creators = ON on the server, and keep it on until the cut-over has ended",
    ),
    (
        "UnsupportedCertVersion",
        "To connect without TLS instead, add ssl_mode=disabled to the URL",
    ),
    (
        "CaUsedAsEndEntity",
        "Issue one with CA:FALSE, or add ssl_mode=required to the URL to \
         encrypt without verifying it",
    ),
];

fn append_error_advice(message: String) -> String {
    match ADVICE.iter().find(|(words, _)| message.contains(*words)) {
        Some((_, advice)) => format!("{message}. {advice}"),
        None => message,
    }
}

/// Classifies a MySQL or MariaDB error by its number. Galera reports a failed certification as a deadlock.
fn classify_mysql_error(number: u16, message: &str) -> fn(String) -> Error {
    match number {
        1020 | 1205 | 1213 | 1412 => Error::Conflict,
        // The savepoint does not exist, so its transaction has been rolled back.
        1305 => Error::Conflict,
        1064 if message.contains(STALE_TRIGGER_ERROR) => Error::Conflict,
        1021 | 1114 => Error::Full,
        // These MySQL errors wrap an error of the operating system, so only the message shows a full disk.
        3 | 1026 | 1030 | 1180 if message.contains("No space left") => Error::Full,
        1040 | 1047 | 1053 | 1158..=1161 | 1180 | 1317 | 1927 | 4031 => Error::Lost,
        // These come from a proxy: its new session lacks a prepared statement, it has lost the server, or it finds none.
        1243 | 2002 | 2003 | 2006 | 2013 | 9001 | 9002 => Error::Lost,
        1290 | 1792 | 1836 => Error::ReadOnly,
        1062 => Error::Duplicate,
        1048 | 1153 | 1264..=1267 | 1292 | 1366 | 1406 | 3988 | 4025 => Error::Unstorable,
        1054 | 1146 => Error::Schema,
        _ => Error::Refused,
    }
}

/// Classifies an SQLite error by its extended result code, whose low byte is the primary code.
fn classify_sqlite_error(code: u32) -> fn(String) -> Error {
    match (code & 0xff, code) {
        (5 | 6, _) => Error::Conflict,
        (8, _) => Error::ReadOnly,
        (10, _) => Error::Lost,
        (13, _) => Error::Full,
        (_, 1555 | 2067) => Error::Duplicate,
        (18 | 19, _) => Error::Unstorable,
        (1, _) => Error::Schema,
        _ => Error::Refused,
    }
}

impl From<glimpse_registry::Error> for Error {
    fn from(error: glimpse_registry::Error) -> Self {
        Self::Fault(Fault::new("reading the mirror", error))
    }
}

impl Error {
    /// Returns true if the server requires a password and none was given. The message is checked because a wrong
    /// password has the same error number.
    pub fn lacks_password(&self) -> bool {
        matches!(self, Self::Refused(cause) if cause.contains("using password: NO"))
    }

    /// Returns true if the error was caused by the values being stored.
    pub(crate) const fn is_caused_by_values(&self) -> bool {
        matches!(self, Self::Unstorable(_) | Self::Duplicate(_))
    }

    /// Prefixes the message with `subject` if the error was caused by the values being stored.
    pub(crate) fn prefix_value_error_message(mut self, subject: impl std::fmt::Display) -> Self {
        if let Self::Unstorable(cause) | Self::Duplicate(cause) = &mut self {
            *cause = format!("{subject}: {cause}");
        }
        self
    }

    /// Converts this error into the one that a read returns.
    pub(crate) fn to_read_error(&self) -> Unavailable {
        if matches!(self, Self::Full(_)) {
            Unavailable::Full
        } else {
            Unavailable::Backend(self.to_string().into())
        }
    }

    /// Converts this error into the one returned for a write that was not applied.
    pub(crate) fn to_write_error(&self) -> glimpse_registry::Error {
        match self {
            Self::Unstorable(cause) => Rejection::Unstorable(cause.clone()).into(),
            Self::Duplicate(cause) => Rejection::Collides(cause.clone()).into(),
            Self::Fault(fault) => fault.clone().into(),
            Self::Lost(_)
            | Self::Conflict(_)
            | Self::ReadOnly(_)
            | Self::Full(_)
            | Self::Schema(_)
            | Self::WentBack { .. }
            | Self::Forgotten
            | Self::Busy
            | Self::InTheWay(_)
            | Self::Refused(_) => self.to_read_error().into(),
        }
    }
}
