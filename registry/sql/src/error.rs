//! What goes wrong with a database, by what is to be done about it.

use std::io::ErrorKind;

use glimpse_registry::outcome::Rejection;
use glimpse_replication::{Fault, Unavailable};
use sqlx::mysql::MySqlDatabaseError;

/// Why the database has not done something.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// No connection, or no answer: whether a commit has happened is not known.
    #[error("the database does not answer: {0}")]
    Lost(String),
    /// A deadlock, a lock that is held, a failed certification: worth another try.
    #[error("the database has given the transaction up: {0}")]
    Conflict(String),
    /// The server takes no writes.
    #[error("the database is read-only: {0}")]
    ReadOnly(String),
    /// Its disk is full.
    #[error("the database is full: {0}")]
    Full(String),
    /// A value does not fit.
    #[error("the database does not take it: {0}")]
    Unstorable(String),
    /// A unique key is there already.
    #[error("the database has that key already: {0}")]
    Duplicate(String),
    /// The tables are not as this program needs them.
    #[error("{0}")]
    Schema(String),
    /// The database lacks commits that this node has seen.
    #[error(
        "the database lacks what it had committed: it is at change {has}, and has not this node's change {seen}. If it is \
         a replica, let it catch up; else see ops/DATABASE.md, \"When the database goes back\""
    )]
    WentBack {
        /// Its version.
        has: u64,
        /// That of this node.
        seen: u64,
    },
    /// This node is further behind than the history goes.
    #[error(
        "this node has missed more changes than the database remembers: its next start makes its mirror anew"
    )]
    Forgotten,
    /// An import or an export would lose or double something; says what to do.
    #[error("{0}")]
    InTheWay(String),
    /// The inbox is long.
    #[error("what others have written to the database is still being taken over")]
    Busy,
    /// Anything else that the server says: a wrong password, a missing right.
    #[error("the database refuses: {0}")]
    Refused(String),
    /// The mirror has failed.
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// What MariaDB says of a sound trigger after a statement was killed while it opened the table, as Galera kills those that
/// lose a conflict. It keeps the table open like that, and refuses whoever writes to it next.
pub(crate) const MISREAD: &str = "has an error in its body";

/// Shorthand.
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

impl From<sqlx::Error> for Error {
    fn from(error: sqlx::Error) -> Self {
        let Some(said) = error.as_database_error() else {
            // A certificate that is refused comes as data that is invalid.
            let is_lost = matches!(&error, sqlx::Error::Io(it) if it.kind() != ErrorKind::InvalidData)
                || matches!(error, sqlx::Error::Protocol(_) | sqlx::Error::WorkerCrashed);
            return if is_lost { Self::Lost } else { Self::Refused }(with_advice(
                error.to_string(),
            ));
        };
        let kind = match said.try_downcast_ref::<MySqlDatabaseError>() {
            Some(said) => of_mysql(said.number(), said.message()),
            None => of_sqlite(said.code().and_then(|code| code.parse().ok()).unwrap_or(0)),
        };
        kind(with_advice(said.message().to_owned()))
    }
}

/// Words in an error of the server or of rustls, and what the operator can do about that error.
const ADVICE: [(&str, &str); 3] = [
    (
        "log_bin_trust_function_creators",
        "Set log_bin_trust_function_creators = ON on the server, and keep it on until the cut-over has ended",
    ),
    (
        "UnsupportedCertVersion",
        "The server's certificate is of X.509 version 1: issue one with a subjectAltName, or add ssl_mode=disabled to the URL",
    ),
    (
        "CaUsedAsEndEntity",
        "The server's certificate is marked as a CA: issue one with CA:FALSE, or add ssl_mode=required to the URL to \
         encrypt without verifying it",
    ),
];

fn with_advice(message: String) -> String {
    match ADVICE.iter().find(|(words, _)| message.contains(*words)) {
        Some((_, advice)) => format!("{message}. {advice}"),
        None => message,
    }
}

/// By the server's error reference. Galera tells a failed certification as a deadlock.
fn of_mysql(number: u16, message: &str) -> fn(String) -> Error {
    match number {
        1020 | 1205 | 1213 | 1412 => Error::Conflict,
        // The savepoint is gone, and so is its transaction.
        1305 => Error::Conflict,
        1064 if message.contains(MISREAD) => Error::Conflict,
        1021 | 1114 => Error::Full,
        // Errors of the operating system, passed on.
        3 | 1026 | 1030 | 1180 if message.contains("No space left") => Error::Full,
        1040 | 1047 | 1053 | 1158..=1161 | 1180 | 1317 | 1927 | 4031 => Error::Lost,
        1290 | 1792 | 1836 => Error::ReadOnly,
        1062 => Error::Duplicate,
        1048 | 1153 | 1264..=1267 | 1292 | 1366 | 1406 | 3988 | 4025 => Error::Unstorable,
        1054 | 1146 => Error::Schema,
        _ => Error::Refused,
    }
}

/// By SQLite's extended result codes, whose low byte is the primary one.
fn of_sqlite(code: u32) -> fn(String) -> Error {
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
        Self::Fault(Fault {
            what: "reading the mirror",
            cause: error.to_string(),
        })
    }
}

impl Error {
    /// Whether the server wants a password, and was given none. Its error number is that of a wrong one.
    pub fn lacks_password(&self) -> bool {
        matches!(self, Self::Refused(cause) if cause.contains("using password: NO"))
    }

    /// Whether it is the fault of what was to be stored.
    pub(crate) const fn is_of_values(&self) -> bool {
        matches!(self, Self::Unstorable(_) | Self::Duplicate(_))
    }

    /// The same, where it says what was to be stored.
    pub(crate) fn about(mut self, subject: impl std::fmt::Display) -> Self {
        if let Self::Unstorable(cause) | Self::Duplicate(cause) = &mut self {
            *cause = format!("{subject}: {cause}");
        }
        self
    }

    /// What a read is told.
    pub(crate) fn unavailable(&self) -> Unavailable {
        match matches!(self, Self::Full(_)) {
            true => Unavailable::Full,
            false => Unavailable::Away(self.to_string().into()),
        }
    }

    /// What a write is told that was not applied.
    pub(crate) fn refusal(&self) -> glimpse_registry::Error {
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
            | Self::Refused(_) => self.unavailable().into(),
        }
    }
}
