//! Dialect-independent types for statement parameters and result rows.

use glimpse_base::Timestamp;

use crate::times;

/// A single parameter or column value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Cell {
    Null,
    Int(i64),
    Text(String),
    Bytes(Vec<u8>),
}

/// Builds a vector of [`Cell`]s from values of any convertible types.
macro_rules! cells {
    ($($value:expr),* $(,)?) => { Vec::from([$($crate::value::Cell::from($value)),*]) };
}
pub(crate) use cells;

impl Cell {
    /// Returns the approximate number of bytes needed to send this value.
    pub(crate) fn size(&self) -> usize {
        16 + match self {
            Self::Null | Self::Int(_) => 0,
            Self::Text(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
        }
    }
}

impl From<i64> for Cell {
    fn from(number: i64) -> Self {
        Self::Int(number)
    }
}

impl From<u64> for Cell {
    fn from(number: u64) -> Self {
        Self::Int(number.try_into().unwrap_or(i64::MAX))
    }
}

impl From<u32> for Cell {
    fn from(number: u32) -> Self {
        Self::Int(number.into())
    }
}

impl From<bool> for Cell {
    fn from(flag: bool) -> Self {
        Self::Int(flag.into())
    }
}

impl From<String> for Cell {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<&str> for Cell {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl<T: Into<Self>> From<Option<T>> for Cell {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

/// A result row whose columns are consumed from left to right. A value that cannot be read as the requested type yields
/// `None`, because SQLite allows any type in any column.
#[derive(Debug)]
pub(crate) struct Row(pub(crate) std::vec::IntoIter<Cell>);

impl Row {
    pub(crate) fn bytes(&mut self) -> Option<Vec<u8>> {
        match self.0.next()? {
            Cell::Null => None,
            Cell::Int(number) => Some(number.to_string().into_bytes()),
            Cell::Text(text) => Some(text.into_bytes()),
            Cell::Bytes(bytes) => Some(bytes),
        }
    }

    pub(crate) fn text(&mut self) -> Option<String> {
        let text = String::from_utf8(self.bytes()?);
        Some(text.unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
    }

    /// Reads the next column as text, for a `NOT NULL` column. Null yields an empty string.
    pub(crate) fn text_or_empty(&mut self) -> String {
        self.text().unwrap_or_default()
    }

    pub(crate) fn int(&mut self) -> Option<i64> {
        match self.0.next()? {
            Cell::Int(number) => Some(number),
            Cell::Null | Cell::Text(_) | Cell::Bytes(_) => None,
        }
    }

    /// Reads the next column as a number, for a `NOT NULL` column. Null or an out-of-range value yields the default.
    pub(crate) fn number<T: TryFrom<i64> + Default>(&mut self) -> T {
        let number = self.int().and_then(|number| number.try_into().ok());
        number.unwrap_or_default()
    }

    pub(crate) fn flag(&mut self) -> bool {
        self.int().is_some_and(|number| number != 0)
    }

    pub(crate) fn time(&mut self) -> Option<Timestamp> {
        times::parse_time_column(&self.text()?)
    }
}

/// Returns `count` comma-separated placeholders, such as `?, ?, ?`.
pub(crate) fn sql_placeholders(count: usize) -> String {
    vec!["?"; count].join(", ")
}
