//! One connection, made when it is needed and dropped when it is in doubt. No statement waits for ever.

use std::time::Duration;

use glimpse_registry::image::Timestamp;
use sqlx::{
    AssertSqlSafe, ColumnIndex, ConnectOptions as _, Decode, MySqlConnection, SqliteConnection,
    TypeInfo as _, ValueRef as _,
    sqlite::{SqliteConnectOptions, SqliteSynchronous},
};

use crate::{
    Config,
    error::{Error, MISREAD, Result},
    target::{Dialect, Place, Target},
    times,
    value::{Cell, Row, cells, marks},
};

/// Values of one statement at most: SQLite's bound is 32,766, that of MySQL 65,535.
const MOST_VALUES: usize = 8192;
/// What a statement of many rows is cut at, in bytes.
const MOST_BYTES: usize = 1 << 20;
/// SQLite's bound on a value.
const SQLITE_PACKET: usize = 1_000_000_000;

/// Galera may roll a transaction back without a word, if it loses a conflict while a statement is being prepared. Its savepoint
/// goes with it, and without `autocommit` the statements after that wait in a new one, which is never committed.
const WITNESS: &str = "SAVEPOINT witness";

enum Open {
    Sqlite(SqliteConnection),
    MySql(MySqlConnection),
}

/// The same code for each kind of connection, which have no type in common.
macro_rules! on {
    ($open:expr, $it:ident => $work:expr) => {
        match $open {
            Open::Sqlite($it) => $work,
            Open::MySql($it) => $work,
        }
    };
}

/// A statement with its values. Its text is the program's own: whatever comes from outside is a value.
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

/// What the queries of a transaction see.
#[derive(Clone, Copy)]
pub(crate) enum Sees {
    /// What is committed by then.
    EachCommit,
    /// What was committed before the first one that takes no lock.
    OneMoment,
}

/// A way to a database.
pub(crate) struct Connection {
    target: Target,
    timeout: Duration,
    causal_reads: bool,
    open: Option<Open>,
    /// `max_allowed_packet`
    packet: usize,
    is_galera: bool,
    /// A transaction is under way that has the [`WITNESS`].
    is_witnessed: bool,
    /// What the server has said of a trigger that it has [`MISREAD`], until it is made to read it again.
    misread: Option<String>,
}

impl Connection {
    /// Not connected yet.
    pub(crate) fn to(target: &Target, config: &Config) -> Self {
        Self {
            target: target.clone(),
            timeout: config.timeout,
            causal_reads: config.causal_reads,
            open: None,
            packet: SQLITE_PACKET,
            is_galera: false,
            is_witnessed: false,
            misread: None,
        }
    }

    pub(crate) const fn dialect(&self) -> Dialect {
        self.target.dialect()
    }

    /// Bytes of a statement at most.
    pub(crate) const fn packet(&self) -> usize {
        self.packet
    }

    /// As a column takes it.
    pub(crate) fn time(&self, time: Timestamp) -> Cell {
        times::text(time, self.dialect()).into()
    }

    /// What ends a query whose rows nobody else is to change. In SQLite one writer has all.
    pub(crate) const fn for_update(&self) -> &'static str {
        match self.dialect() {
            Dialect::Sqlite => "",
            Dialect::MySql => " FOR UPDATE",
        }
    }

    /// What follows a table whose rows are locked by their keys. A small one would be scanned, and the rows of others waited for.
    pub(crate) const fn by_key(&self) -> &'static str {
        match self.dialect() {
            Dialect::Sqlite => "",
            Dialect::MySql => " FORCE INDEX (PRIMARY)",
        }
    }

    /// A condition for who pages by ids. SQLite takes bytes for one: they sort behind all text, and as text they would lead back.
    pub(crate) const fn id_is_no_blob(&self) -> &'static str {
        match self.dialect() {
            Dialect::Sqlite => "typeof(id) <> 'blob'",
            Dialect::MySql => "1 = 1",
        }
    }

    /// Connects unless it is connected. Statements never do: half a transaction must not go on in another session.
    pub(crate) async fn connect(&mut self) -> Result<()> {
        if self.open.is_some() {
            return Ok(());
        }
        let connecting = async {
            Ok(match &self.target.0 {
                Place::File(path) => {
                    let options = SqliteConnectOptions::new()
                        .filename(path)
                        .synchronous(SqliteSynchronous::Full)
                        .busy_timeout(self.timeout / 2);
                    Open::Sqlite(options.disable_statement_logging().connect().await?)
                }
                Place::Server(options) => {
                    let options = options.clone().disable_statement_logging();
                    Open::MySql(options.connect().await?)
                }
            })
        };
        self.open = Some(within(self.timeout, connecting).await?);
        (self.is_galera, self.is_witnessed) = (false, false);
        let set_up = self.set_up().await;
        set_up.inspect_err(|_| self.open = None)
    }

    async fn set_up(&mut self) -> Result<()> {
        if self.dialect() == Dialect::Sqlite {
            return Ok(());
        }
        // A node that hangs within a transaction loses its locks with its session. The triggers pass over `@glimpse`.
        // Behind who waits for the lock of a table, all of Glance waits.
        let seconds = self.timeout.as_secs().max(2);
        let (lock, idle) = (seconds / 2, seconds * 3);
        self.script(&format!(
            "SET SESSION sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION', autocommit = 1, @glimpse = 1, \
             innodb_lock_wait_timeout = {lock}, lock_wait_timeout = 1, wait_timeout = {idle}; \
             SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED"
        ))
        .await?;
        let said = "SHOW VARIABLES WHERE Variable_name IN ('max_allowed_packet', 'wsrep_on')";
        for mut row in self.query(said, &[]).await? {
            match (row.word().as_str(), row.word().as_str()) {
                ("max_allowed_packet", bytes) => self.packet = bytes.parse().unwrap_or(self.packet),
                ("wsrep_on", "ON") => self.is_galera = true,
                _ => {}
            }
        }
        if self.is_galera && self.causal_reads {
            self.script("SET SESSION wsrep_sync_wait = 1").await?;
        }
        Ok(())
    }

    /// Begins a transaction that writes.
    pub(crate) async fn begin(&mut self, sees: Sees) -> Result<()> {
        self.connect().await?;
        let begin = match (self.dialect(), sees) {
            (Dialect::Sqlite, _) => "BEGIN IMMEDIATE",
            (Dialect::MySql, Sees::EachCommit) => "BEGIN",
            (Dialect::MySql, Sees::OneMoment) => {
                "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; BEGIN"
            }
        };
        if !self.is_galera {
            return self.script(begin).await;
        }
        self.is_witnessed = true;
        let begin = format!("SET autocommit = 0; {begin}; {WITNESS}");
        self.script(&begin).await
    }

    /// Begins one that reads one moment, and keeps nobody waiting.
    pub(crate) async fn begin_snapshot(&mut self) -> Result<()> {
        self.connect().await?;
        self.script(match self.dialect() {
            Dialect::Sqlite => "BEGIN",
            Dialect::MySql => {
                "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; START TRANSACTION READ ONLY"
            }
        })
        .await
    }

    /// Fails if the transaction is gone (see [`WITNESS`]), so that what was read since its locks may be of a later moment.
    pub(crate) async fn confirm(&mut self) -> Result<()> {
        if !self.is_witnessed {
            return Ok(());
        }
        self.script(&format!("RELEASE {WITNESS}; {WITNESS}")).await
    }

    pub(crate) async fn commit(&mut self) -> Result<()> {
        if !self.is_witnessed {
            return self.script("COMMIT").await;
        }
        let done = self.script(&format!("RELEASE {WITNESS}; COMMIT")).await;
        // Apart: that this fails must not look as if the commit had.
        self.roll_back().await;
        done
    }

    /// Ends a transaction without its changes, one way or another.
    pub(crate) async fn roll_back(&mut self) {
        let end = match std::mem::take(&mut self.is_witnessed) {
            true => "ROLLBACK; SET autocommit = 1",
            false => "ROLLBACK",
        };
        if self.open.is_some() && self.script(end).await.is_err() {
            self.open = None;
        }
        if let Some(said) = self.misread.take() {
            // Where it fails, the next try comes here again.
            let outcome = self.reread_triggers(&said).await;
            tracing::warn!(
                said,
                ?outcome,
                "the server was asked to read triggers again"
            );
        }
    }

    /// Has the server close the table of the trigger that it has named, or of all if it has named none; which these are.
    async fn reread_triggers(&mut self, said: &str) -> Result<Vec<String>> {
        let sql = "SELECT DISTINCT event_object_table FROM information_schema.triggers \
                   WHERE trigger_schema = DATABASE() AND ? IN ('', trigger_name)";
        let name = (said.strip_prefix("Trigger '")).and_then(|rest| rest.split('\'').next());
        let rows = self.query(sql, &cells![name.unwrap_or_default()]).await?;
        let tables: Vec<String> = rows.into_iter().map(|mut row| row.word()).collect();
        for table in &tables {
            // InnoDB has nothing to repair; unlike FLUSH this needs no global right.
            let table = table.replace('`', "``");
            self.script(&format!("REPAIR LOCAL TABLE `{table}`"))
                .await?;
        }
        Ok(tables)
    }

    /// Ends the session in order, so that SQLite leaves one whole file.
    pub(crate) async fn close(&mut self) {
        if let Some(open) = self.open.take() {
            let closing = async { on!(open, it => sqlx::Connection::close(it).await) };
            drop(within(self.timeout, closing).await);
        }
    }

    /// Runs statements without values.
    pub(crate) async fn script(&mut self, sql: &str) -> Result<()> {
        let (timeout, open) = (self.timeout, self.ready(sql, &[])?);
        let script = sqlx::raw_sql(AssertSqlSafe(sql));
        let done = async { on!(open, it => script.execute(it).await.map(drop)) };
        let done = within(timeout, done).await;
        self.judge(done)
    }

    /// Runs a statement; how many rows it has found.
    pub(crate) async fn execute(&mut self, sql: &str, values: &[Cell]) -> Result<u64> {
        let (timeout, open) = (self.timeout, self.ready(sql, values)?);
        let done =
            async { on!(open, it => Ok(bound!(sql, values).execute(it).await?.rows_affected())) };
        let done = within(timeout, done).await;
        let is_final = |error: &Error| error.is_of_values() || matches!(error, Error::Refused(_));
        if done.as_ref().is_err_and(is_final) {
            // Not if the transaction is gone: then a key may be the winner's, and a row be without its parent.
            self.confirm().await?;
        }
        self.judge(done)
    }

    /// Runs a query. Times have to be asked for as text.
    pub(crate) async fn query(&mut self, sql: &str, values: &[Cell]) -> Result<Vec<Row>> {
        let (timeout, open) = (self.timeout, self.ready(sql, values)?);
        let rows = async {
            on!(open, it => {
                // Each as it comes, while the server finds the next.
                let rows = bound!(sql, values).try_map(|row| cells_of(&row));
                rows.fetch_all(it).await
            })
        };
        let rows = within(timeout, rows).await;
        self.judge(rows)
    }

    /// The first row of a query.
    pub(crate) async fn row(&mut self, sql: &str, values: &[Cell]) -> Result<Option<Row>> {
        Ok(self.query(sql, values).await?.into_iter().next())
    }

    /// Runs `<head> VALUES (...), (...) <tail>` in as few statements as the server takes.
    pub(crate) async fn insert(
        &mut self,
        head: &str,
        rows: impl IntoIterator<Item = Vec<Cell>>,
        tail: &str,
    ) -> Result<()> {
        let size = |row: &[Cell]| row.iter().map(Cell::size).sum::<usize>();
        let most = MOST_BYTES.min(self.packet / 4);
        let mut rows = rows.into_iter().peekable();
        while let Some(mut values) = rows.next() {
            let (width, mut bytes) = (values.len(), size(&values));
            while values.len() < MOST_VALUES
                && let Some(row) = rows.next_if(|row| bytes + size(row) <= most)
            {
                bytes += size(&row);
                values.extend(row);
            }
            let tuples = vec![format!("({})", marks(width)); values.len() / width].join(", ");
            (self.execute(&format!("{head} VALUES {tuples} {tail}"), &values)).await?;
        }
        Ok(())
    }

    /// A server answers a statement that is too large by hanging up.
    fn ready(&mut self, sql: &str, values: &[Cell]) -> Result<&mut Open> {
        let (size, most) = (values.iter().map(Cell::size).sum::<usize>(), self.packet);
        if size.max(sql.len()) >= most {
            let cause = format!("{size} bytes, and max_allowed_packet is {most}");
            return Err(Error::Unstorable(cause));
        }
        let lost = || Error::Lost("the connection has ended".to_owned());
        self.open.as_mut().ok_or_else(lost)
    }

    /// After a failover the same address leads to another server, which only a new connection reaches.
    fn judge<T>(&mut self, result: Result<T>) -> Result<T> {
        if matches!(result, Err(Error::Lost(_) | Error::ReadOnly(_))) {
            self.hang_up();
        }
        if let Err(Error::Conflict(said)) = &result
            && said.contains(MISREAD)
        {
            self.misread = Some(said.clone());
        }
        result
    }

    /// The next use connects anew.
    pub(crate) fn hang_up(&mut self) {
        self.open = None;
    }
}

fn cells_of<R: sqlx::Row>(row: &R) -> sqlx::Result<Row>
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
        } else if is_number(value.type_info().name()) {
            Decode::decode(value).map(Cell::Int)
        } else {
            Decode::decode(value).map(Cell::Bytes)
        };
        cells.push(cell.map_err(sqlx::Error::Decode)?);
    }
    Ok(Row(cells.into_iter()))
}

fn is_number(kind: &str) -> bool {
    matches!(kind, "INTEGER" | "BOOLEAN") || kind.ends_with("INT") || kind.ends_with("INT UNSIGNED")
}

async fn within<T>(timeout: Duration, work: impl Future<Output = sqlx::Result<T>>) -> Result<T> {
    match tokio::time::timeout(timeout, work).await {
        Ok(done) => Ok(done?),
        Err(_) => Err(Error::Lost(format!("nothing came within {timeout:?}"))),
    }
}
