//! Adds the names of projects to the tables that show their IDs.

use std::time::Duration;

use glimpse_client::Client;
use tokio::time::timeout;

use crate::output::columns_with_header;

/// The names are only a convenience, so a slow Keystone must not hold up the table.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Formats a table. If it has the column `column` with project IDs, and Keystone shows the user the name of one of
/// them, it gets a last column with the names.
pub(super) async fn table_with_names(
    client: &Client,
    header: &str,
    column: &str,
    mut rows: Vec<Vec<String>>,
) -> String {
    let index = header.split(' ').position(|name| name == column);
    if let Some(index) = index
        && !rows.is_empty()
        && let Ok(Ok(names)) = timeout(TIMEOUT, client.project_names()).await
        && rows.iter().any(|row| names.contains_key(&row[index]))
    {
        for row in &mut rows {
            let name = names.get(&row[index]).map_or("-", String::as_str);
            row.push(name.to_owned());
        }
        return columns_with_header(&format!("{header} {column}_NAME"), rows);
    }
    columns_with_header(header, rows)
}
