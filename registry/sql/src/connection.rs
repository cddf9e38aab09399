//! A single database connection that is opened on demand and dropped whenever its state is uncertain. Every statement
//! has a timeout.
//!
//! Between transactions, a proxy may replace the server's session or lend it to another client. Each transaction
//! therefore repeats the settings in the message that begins it. `@glimpse`, which makes the triggers ignore a write, is
//! set only inside write transactions.

use std::{collections::BTreeSet, pin::Pin, time::Duration};

use glimpse_base::Timestamp;
use sqlx::{
    AssertSqlSafe, ColumnIndex, ConnectOptions as _, Decode, MySqlConnection, SqliteConnection,
    TypeInfo as _, ValueRef as _,
    sqlite::{SqliteConnectOptions, SqliteSynchronous},
};

use crate::{
    Config,
    cipher::Cipher,
    error::{Error, Result, STALE_TRIGGER_ERROR},
    s3_keys::S3Keys,
    target::{Address, Dialect, Target},
    times,
    value::{Cell, Row, cells, sql_placeholders},
};

/// Maximum number of bind parameters per statement. SQLite allows 32,766 and MySQL 65,535.
const MAX_BOUND_VALUES: usize = 8192;
/// Maximum number of rows per `INSERT`. Rows of the usual sizes reach it before the other limits, so a bulk insert
/// repeats one statement text, which the server prepares only once.
const MAX_INSERT_ROWS: usize = 500;
/// Size in bytes at which a multi-row statement is split.
const MAX_STATEMENT_BYTES: usize = 1 << 20;
/// SQLite's limit on the size of a value, in bytes.
const MAX_SQLITE_VALUE_BYTES: usize = 1_000_000_000;

/// A savepoint that detects a silent rollback. Galera may roll a transaction back without an error if it loses a
/// conflict while a statement is being prepared. The savepoint then disappears too. With `autocommit` off, later
/// statements run in a new transaction, which is never committed.
const ROLLBACK_GUARD_SAVEPOINT: &str = "SAVEPOINT witness";

enum RawConnection {
    Sqlite(SqliteConnection),
    MySql(MySqlConnection),
}

/// Runs the same code on either kind of connection. This is a macro because the two have no common type.
macro_rules! with_raw {
    ($open:expr, $raw:ident => $work:expr) => {
        match $open {
            RawConnection::Sqlite($raw) => $work,
            RawConnection::MySql($raw) => $work,
        }
    };
}

/// Builds a query with bound values. The SQL text must come from this program; all external input must be passed as
/// values.
macro_rules! bound {
    ($sql:expr, $values:expr) => {
        ($values.iter()).fold(
            sqlx::query(AssertSqlSafe($sql)),
            |query, value| match value {
                Cell::Null => query.bind(None::<i64>),
                Cell::Int(number) => query.bind(*number),
                Cell::Text(text) => query.bind(text.as_str()),
                Cell::Bytes(bytes) => query.bind(bytes.as_slice()),
            },
        )
    };
}

/// The isolation level of a transaction.
#[derive(Clone, Copy)]
pub(crate) enum Isolation {
    /// Each query sees everything committed before it (`READ COMMITTED`).
    ReadCommitted,
    /// All queries see what was committed before the first non-locking query (`REPEATABLE READ`).
    RepeatableRead,
}

/// A connection to a database that is opened on demand.
pub(crate) struct Connection {
    target: Target,
    timeout: Duration,
    causal_reads: bool,
    cipher: Option<Cipher>,
    /// The keys that the rows of new S3 locations get.
    pub(crate) s3_keys: S3Keys,
    open: Option<RawConnection>,
    /// The server's `max_allowed_packet`, in bytes.
    max_packet: usize,
    is_galera: bool,
    /// Whether a transaction with the [`ROLLBACK_GUARD_SAVEPOINT`] savepoint is in progress.
    has_rollback_guard: bool,
    /// The server's last error message that contained [`STALE_TRIGGER_ERROR`]. It is kept until the next rollback,
    /// which asks the server to reload the trigger that the message names.
    stale_trigger_error: Option<String>,
}

impl Connection {
    /// Creates a connection to `target` without opening it.
    pub(crate) fn new(target: &Target, config: &Config) -> Self {
        Self {
            target: target.clone(),
            timeout: config.timeout,
            causal_reads: config.causal_reads,
            cipher: config.cipher.clone(),
            s3_keys: S3Keys::default(),
            open: None,
            max_packet: MAX_SQLITE_VALUE_BYTES,
            is_galera: false,
            has_rollback_guard: false,
            stale_trigger_error: None,
        }
    }

    pub(crate) const fn dialect(&self) -> Dialect {
        self.target.dialect()
    }

    /// Returns the cipher with which this database's locations and records are encrypted, if a key is configured.
    pub(crate) const fn cipher(&self) -> Option<&Cipher> {
        self.cipher.as_ref()
    }

    /// Returns what `image_locations.value` must hold for Glance to read the location at `url`.
    pub(crate) fn location_column_value(&self, url: &str) -> String {
        let url = self.s3_keys.add_to(url).unwrap_or_else(|| url.to_owned());
        match &self.cipher {
            Some(cipher) => cipher.encrypt_url(&url),
            None => url,
        }
    }

    /// Returns the maximum size of a statement in bytes.
    pub(crate) const fn max_packet(&self) -> usize {
        self.max_packet
    }

    pub(crate) const fn is_galera(&self) -> bool {
        self.is_galera
    }

    /// Returns true if the server is a Galera node that may not have applied the other nodes' commits yet.
    pub(crate) const fn may_read_stale_rows(&self) -> bool {
        self.is_galera && !self.causal_reads
    }

    /// Formats a timestamp for a time column of this database.
    pub(crate) fn timestamp_to_sql_value(&self, time: Timestamp) -> Cell {
        times::format_sql_timestamp(time, self.dialect()).into()
    }

    /// Returns the query suffix that locks the selected rows. It is empty for SQLite, where a writer locks the whole
    /// database.
    pub(crate) const fn row_lock_sql_suffix(&self) -> &'static str {
        match self.dialect() {
            Dialect::Sqlite => "",
            Dialect::MySql => " FOR UPDATE",
        }
    }

    /// Returns the index hint for a query that locks rows by primary key. Without it MySQL would scan a small table and
    /// wait for unrelated locked rows.
    pub(crate) const fn primary_key_hint(&self) -> &'static str {
        match self.dialect() {
            Dialect::Sqlite => "",
            Dialect::MySql => " FORCE INDEX (PRIMARY)",
        }
    }

    /// Returns the end of an `INSERT` that updates `columns` instead if a row has the same primary key `key`.
    pub(crate) fn upsert_sql_suffix(&self, key: &str, columns: &[&str]) -> String {
        let assignment = |column: &&str| match self.dialect() {
            Dialect::Sqlite => format!("{column} = excluded.{column}"),
            Dialect::MySql => format!("{column} = VALUES({column})"),
        };
        let assignments = Vec::from_iter(columns.iter().map(assignment)).join(", ");
        match self.dialect() {
            Dialect::Sqlite => format!("ON CONFLICT ({key}) DO UPDATE SET {assignments}"),
            Dialect::MySql => format!("ON DUPLICATE KEY UPDATE {assignments}"),
        }
    }

    /// Returns an SQL condition that excludes rows whose ID is a blob, which SQLite allows. Queries that page by ID
    /// need it: blobs sort after all text, so using one as a text cursor would move the cursor backwards.
    pub(crate) const fn non_blob_id_condition(&self) -> &'static str {
        match self.dialect() {
            Dialect::Sqlite => "typeof(id) <> 'blob'",
            Dialect::MySql => "1 = 1",
        }
    }

    /// Returns an `IN (?, ...)` clause and its values that match `ids` as given, in lower case and in upper case. MySQL
    /// ignores case, so it needs no extra values.
    pub(crate) fn id_in_clause(&self, ids: &[String]) -> (String, Vec<Cell>) {
        let mut all = ids.to_vec();
        if self.dialect() == Dialect::Sqlite {
            all.extend(ids.iter().map(|id| id.to_ascii_lowercase()));
            all.extend(ids.iter().map(|id| id.to_ascii_uppercase()));
            all.sort_unstable();
            all.dedup();
        }
        let list = format!("IN ({})", sql_placeholders(all.len()));
        (list, all.into_iter().map(Cell::from).collect())
    }

    /// Opens the connection unless it is open. Statements never reconnect by themselves, because a transaction must not
    /// continue in a new session.
    pub(crate) async fn connect(&mut self) -> Result<()> {
        if self.open.is_some() {
            return Ok(());
        }
        let connecting = async {
            Ok(match &self.target.0 {
                Address::File(path) => {
                    let options = SqliteConnectOptions::new()
                        .filename(path)
                        .synchronous(SqliteSynchronous::Full)
                        .busy_timeout(self.timeout / 2);
                    RawConnection::Sqlite(options.disable_statement_logging().connect().await?)
                }
                Address::Server(options, files) => {
                    let options = options.clone().disable_statement_logging();
                    let opened = options.connect().await;
                    RawConnection::MySql(opened.map_err(|error| files.name_file_in_error(error))?)
                }
            })
        };
        self.open = Some(with_timeout(self.timeout, connecting).await?);
        (self.is_galera, self.has_rollback_guard) = (false, false);
        let configured = self.configure_session().await;
        if configured.is_err() {
            self.open = None;
        }
        configured
    }

    async fn configure_session(&mut self) -> Result<()> {
        if self.dialect() == Dialect::Sqlite {
            return Ok(());
        }
        let sql = "SHOW VARIABLES WHERE Variable_name IN ('max_allowed_packet', 'wsrep_on')";
        for mut row in self.query(sql, &[]).await? {
            match (row.text_or_empty().as_str(), row.text_or_empty().as_str()) {
                ("max_allowed_packet", bytes) => {
                    self.max_packet = bytes.parse().unwrap_or(self.max_packet)
                }
                ("wsrep_on", "ON") => self.is_galera = true,
                _ => {}
            }
        }
        self.execute_script(&self.session_settings()).await
    }

    /// Returns the statements that configure a MySQL session.
    pub(crate) fn session_settings(&self) -> String {
        // `wait_timeout` ends the session of a node that hangs in a transaction, which releases its locks.
        // `lock_wait_timeout` is short because all of Glance's queries on a table wait behind a session that waits to
        // lock that table.
        let seconds = self.timeout.as_secs().max(2);
        let lock = seconds / 2;
        let idle = seconds * 3;
        let galera = if self.needs_sync_wait() {
            ", wsrep_sync_wait = 1"
        } else {
            ""
        };
        format!(
            "SET SESSION sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION', autocommit = 1, time_zone = '+00:00', \
             innodb_lock_wait_timeout = {lock}, lock_wait_timeout = 1, wait_timeout = {idle}{galera}, NAMES utf8mb4; \
             SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED"
        )
    }

    const fn needs_sync_wait(&self) -> bool {
        self.is_galera && self.causal_reads
    }

    /// Returns a MySQL condition that is true if the session has lost a setting without which a query outside a
    /// transaction may miss the latest commit.
    pub(crate) const fn lost_settings_condition(&self) -> &'static str {
        if self.needs_sync_wait() {
            "@@autocommit = 0 OR @@wsrep_sync_wait <> 1"
        } else {
            "@@autocommit = 0"
        }
    }

    /// Begins a write transaction.
    pub(crate) async fn begin(&mut self, isolation: Isolation) -> Result<()> {
        self.connect().await?;
        let mut begin = match (self.dialect(), isolation) {
            (Dialect::Sqlite, _) => return self.execute_script("BEGIN IMMEDIATE").await,
            (Dialect::MySql, Isolation::ReadCommitted) => "BEGIN".to_owned(),
            (Dialect::MySql, Isolation::RepeatableRead) => {
                "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; BEGIN".to_owned()
            }
        };
        if self.is_galera {
            self.has_rollback_guard = true;
            begin = format!("SET autocommit = 0; {begin}; {ROLLBACK_GUARD_SAVEPOINT}");
        }
        let sql = format!("{}; {begin}; SET @glimpse = 1", self.session_settings());
        self.execute_script(&sql).await
    }

    /// Begins a read-only transaction that sees one snapshot and blocks no other session.
    pub(crate) async fn begin_snapshot(&mut self) -> Result<()> {
        self.connect().await?;
        let sql = match self.dialect() {
            Dialect::Sqlite => "BEGIN".to_owned(),
            Dialect::MySql => format!(
                "{}; SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; START TRANSACTION READ ONLY",
                self.session_settings()
            ),
        };
        self.execute_script(&sql).await
    }

    /// Fails if Galera has silently rolled the transaction back (see [`ROLLBACK_GUARD_SAVEPOINT`]). Its locks are then
    /// gone, so rows read after taking them may be from a later state.
    pub(crate) async fn check_not_rolled_back(&mut self) -> Result<()> {
        if !self.has_rollback_guard {
            return Ok(());
        }
        let sql = format!("RELEASE {ROLLBACK_GUARD_SAVEPOINT}; {ROLLBACK_GUARD_SAVEPOINT}");
        self.execute_script(&sql).await
    }

    pub(crate) async fn commit(&mut self) -> Result<()> {
        if self.dialect() == Dialect::Sqlite {
            return self.execute_script("COMMIT").await;
        }
        if !self.has_rollback_guard {
            return self.execute_script("SET @glimpse = NULL; COMMIT").await;
        }
        let sql = format!("SET @glimpse = NULL; RELEASE {ROLLBACK_GUARD_SAVEPOINT}; COMMIT");
        let result = self.execute_script(&sql).await;
        // Reset the session in a separate statement, so that a failure here does not look like a failed commit.
        self.roll_back().await;
        result
    }

    /// Rolls the transaction back. If that fails, drops the connection, which has the same effect.
    pub(crate) async fn roll_back(&mut self) {
        self.has_rollback_guard = false;
        let end = match self.dialect() {
            Dialect::Sqlite => "ROLLBACK",
            Dialect::MySql => "ROLLBACK; SET autocommit = 1, @glimpse = NULL",
        };
        if self.open.is_some() && self.execute_script(end).await.is_err() {
            self.open = None;
        }
        if let Some(message) = self.stale_trigger_error.take() {
            // If the reload fails, the next attempt hits the same error and gets here again.
            let outcome = self.force_server_trigger_reload(&message).await;
            tracing::warn!(
                said = message,
                ?outcome,
                "the database server reported a broken trigger; asked it to reload the triggers"
            );
        }
    }

    /// Makes the server close and reopen the table of the trigger named in `message`, or every table
    /// with a trigger if the message names none. Returns the names of those tables.
    async fn force_server_trigger_reload(&mut self, message: &str) -> Result<Vec<String>> {
        let sql = "SELECT DISTINCT event_object_table FROM information_schema.triggers \
                   WHERE trigger_schema = DATABASE() AND ? IN ('', trigger_name)";
        let name = (message.strip_prefix("Trigger '")).and_then(|rest| rest.split('\'').next());
        let values = cells![name.unwrap_or_default()];
        let tables = self.query_text_column(sql, &values).await?;
        for table in &tables {
            // On InnoDB, REPAIR only reopens the table. Unlike FLUSH it needs no global privilege.
            let table = table.replace('`', "``");
            self.execute_script(&format!("REPAIR LOCAL TABLE `{table}`"))
                .await?;
        }
        Ok(tables)
    }

    /// Closes the connection cleanly, so that SQLite leaves a single self-contained file.
    pub(crate) async fn close(&mut self) {
        if let Some(open) = self.open.take() {
            let closing = async { with_raw!(open, raw => sqlx::Connection::close(raw).await) };
            drop(with_timeout(self.timeout, closing).await);
        }
    }

    /// Runs one or more statements without bound values.
    pub(crate) async fn execute_script(&mut self, sql: &str) -> Result<()> {
        let timeout = self.timeout;
        let open = self.connection_if_statement_fits(sql, &[])?;
        let script = sqlx::raw_sql(AssertSqlSafe(sql));
        let result = async { with_raw!(open, raw => script.execute(raw).await.map(drop)) };
        let result = with_timeout(timeout, result).await;
        self.track_connection_errors(result)
    }

    /// Runs a statement and returns the number of rows it matched.
    pub(crate) async fn execute(&mut self, sql: &str, values: &[Cell]) -> Result<u64> {
        let timeout = self.timeout;
        let open = self.connection_if_statement_fits(sql, values)?;
        let result = async {
            with_raw!(open, raw => Ok(bound!(sql, values).execute(raw).await?.rows_affected()))
        };
        let result = with_timeout(timeout, result).await;
        let is_final =
            |error: &Error| error.is_caused_by_values() || matches!(error, Error::Refused(_));
        if result.as_ref().is_err_and(is_final) {
            // Report a conflict instead if Galera silently rolled the transaction back, so that the caller retries. A
            // duplicate key may then come from the winning transaction, and a parent row may have been rolled back.
            self.check_not_rolled_back().await?;
        }
        self.track_connection_errors(result)
    }

    /// Runs a query and returns all rows. Time columns must be cast to text in the query.
    pub(crate) async fn query(&mut self, sql: &str, values: &[Cell]) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        self.for_each_row(sql, values, |row| rows.push(row)).await?;
        Ok(rows)
    }

    /// Runs a query and passes each row to `visit` as it arrives, while the server produces the next.
    pub(crate) async fn for_each_row(
        &mut self,
        sql: &str,
        values: &[Cell],
        mut visit: impl FnMut(Row) + Send,
    ) -> Result<()> {
        let timeout = self.timeout;
        let open = self.connection_if_statement_fits(sql, values)?;
        let result = with_timeout(timeout, fetch_rows(open, sql, values, &mut visit)).await;
        self.track_connection_errors(result)
    }

    /// Runs a query and returns its first row, if any.
    pub(crate) async fn query_row(&mut self, sql: &str, values: &[Cell]) -> Result<Option<Row>> {
        Ok(self.query(sql, values).await?.into_iter().next())
    }

    /// Runs a query and returns the first column of each row as text.
    pub(crate) async fn query_text_column(
        &mut self,
        sql: &str,
        values: &[Cell],
    ) -> Result<Vec<String>> {
        let rows = self.query(sql, values).await?.into_iter();
        Ok(rows.map(|mut row| row.text_or_empty()).collect())
    }

    /// Returns true if a query yields any row.
    pub(crate) async fn has_row(&mut self, sql: &str, values: &[Cell]) -> Result<bool> {
        Ok(!self.query(sql, values).await?.is_empty())
    }

    /// Returns the names of all tables or all triggers. `kind` is `table` or `trigger`.
    pub(crate) async fn schema_object_names(&mut self, kind: &str) -> Result<BTreeSet<String>> {
        let sql = match self.dialect() {
            Dialect::Sqlite => format!("SELECT name FROM sqlite_master WHERE type = '{kind}'"),
            // With `trigger_schema`, MariaDB would search every database on the server.
            Dialect::MySql if kind == "trigger" => {
                "SELECT trigger_name FROM information_schema.triggers WHERE event_object_schema = DATABASE()".to_owned()
            }
            Dialect::MySql => format!(
                "SELECT {kind}_name FROM information_schema.{kind}s WHERE {kind}_schema = DATABASE()"
            ),
        };
        Ok(self
            .query_text_column(&sql, &[])
            .await?
            .into_iter()
            .collect())
    }

    /// Returns the names of the columns of one of Glance's tables.
    pub(crate) async fn column_names(&mut self, table: &'static str) -> Result<Vec<String>> {
        let sql = match self.dialect() {
            Dialect::Sqlite => format!("SELECT name FROM pragma_table_info('{table}')"),
            Dialect::MySql => format!(
                "SELECT column_name FROM information_schema.columns \
                 WHERE table_schema = DATABASE() AND table_name = '{table}'"
            ),
        };
        self.query_text_column(&sql, &[]).await
    }

    /// Runs `<head> VALUES (...), (...) <tail>`, split into as few statements as the size limits allow.
    pub(crate) async fn insert(
        &mut self,
        head: &str,
        rows: impl IntoIterator<Item = Vec<Cell>>,
        tail: &str,
    ) -> Result<()> {
        let size = |row: &[Cell]| row.iter().map(Cell::size).sum::<usize>();
        let max_bytes = MAX_STATEMENT_BYTES.min(self.max_packet / 4);
        let mut rows = rows.into_iter().peekable();
        while let Some(mut values) = rows.next() {
            let width = values.len();
            let mut bytes = size(&values);
            while values.len() < MAX_BOUND_VALUES.min(MAX_INSERT_ROWS * width)
                && let Some(row) = rows.next_if(|row| bytes + size(row) <= max_bytes)
            {
                bytes += size(&row);
                values.extend(row);
            }
            let tuples =
                vec![format!("({})", sql_placeholders(width)); values.len() / width].join(", ");
            (self.execute(&format!("{head} VALUES {tuples} {tail}"), &values)).await?;
        }
        Ok(())
    }

    /// Returns the open connection if the statement fits the packet limit. The size is checked here because a server
    /// closes the connection on an oversized statement.
    fn connection_if_statement_fits(
        &mut self,
        sql: &str,
        values: &[Cell],
    ) -> Result<&mut RawConnection> {
        let size: usize = values.iter().map(Cell::size).sum();
        let limit = self.max_packet;
        if size.max(sql.len()) >= limit {
            let cause =
                format!("the statement has {size} bytes, but max_allowed_packet is {limit}");
            return Err(Error::Unstorable(cause));
        }
        let lost = || Error::Lost("the connection is closed".to_owned());
        self.open.as_mut().ok_or_else(lost)
    }

    /// Updates the connection's state from a statement's result. Drops the connection if it is lost or the server is
    /// read-only, because after a failover only a new connection to the same address reaches the new primary.
    fn track_connection_errors<T>(&mut self, result: Result<T>) -> Result<T> {
        if matches!(result, Err(Error::Lost(_) | Error::ReadOnly(_))) {
            self.disconnect();
        }
        if let Err(Error::Conflict(message)) = &result
            && message.contains(STALE_TRIGGER_ERROR)
        {
            self.stale_trigger_error = Some(message.clone());
        }
        result
    }

    /// Drops the connection, so that the next use reconnects.
    pub(crate) fn disconnect(&mut self) {
        self.open = None;
    }
}

/// Runs a query. The future is boxed so that only this crate compiles it.
fn fetch_rows<'a>(
    open: &'a mut RawConnection,
    sql: &'a str,
    values: &'a [Cell],
    visit: &'a mut (dyn FnMut(Row) + Send),
) -> Pin<Box<dyn Future<Output = sqlx::Result<()>> + Send + 'a>> {
    Box::pin(async move {
        with_raw!(open, raw => {
            let rows = bound!(sql, values).try_map(|row| decode_sql_row(&row).map(&mut *visit));
            rows.fetch_all(raw).await.map(drop)
        })
    })
}

fn decode_sql_row<R: sqlx::Row>(row: &R) -> sqlx::Result<Row>
where
    usize: ColumnIndex<R>,
    for<'r> i64: Decode<'r, R::Database>,
    for<'r> Vec<u8>: Decode<'r, R::Database>,
{
    let mut cells = Vec::with_capacity(row.len());
    for column in 0..row.len() {
        let value = row.try_get_raw(column)?;
        let cell = if value.is_null() {
            Ok(Cell::Null)
        } else if is_sql_integer_type(value.type_info().name()) {
            Decode::decode(value).map(Cell::Int)
        } else {
            Decode::decode(value).map(Cell::Bytes)
        };
        cells.push(cell.map_err(sqlx::Error::Decode)?);
    }
    Ok(Row(cells.into_iter()))
}

fn is_sql_integer_type(kind: &str) -> bool {
    matches!(kind, "INTEGER" | "BOOLEAN") || kind.ends_with("INT") || kind.ends_with("INT UNSIGNED")
}

async fn with_timeout<T>(
    timeout: Duration,
    work: impl Future<Output = sqlx::Result<T>>,
) -> Result<T> {
    match tokio::time::timeout(timeout, work).await {
        Ok(result) => Ok(result?),
        Err(_) => Err(Error::Lost(format!("no response within {timeout:?}"))),
    }
}
