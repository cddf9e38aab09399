//! The `api` benchmark suite: authentication, policy, import and per-project listing.

mod auth;
mod import;
mod list_auth;
mod policy;

use anyhow::Result;

use crate::{Options, row::Row};

/// Runs the `api` suite and returns its rows.
pub(crate) fn api(options: &Options) -> Result<Vec<Row>> {
    options.check_rows(&[
        "auth-show",
        "auth-cold",
        "policy",
        "import",
        "convert",
        "list-auth",
    ])?;
    let mut rows = Vec::new();
    let mut failed = Vec::new();
    let mut record = |id, result| super::finish_benchmark(options, &mut failed, id, result);
    record("auth", auth::run(options, &mut rows));
    record("policy", policy::run(options, &mut rows));
    record("import", import::run(options, &mut rows));
    record("list-auth", list_auth::run(options, &mut rows));
    rows.extend(failed.into_iter().map(Row::from_error));
    Ok(rows)
}
