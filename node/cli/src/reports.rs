//! The reports of nodes and edges, as the commands read them.
//!
//! The server's crate and this one both compile the files in `node/reports`. The structs are therefore private and can
//! grow, and a server that does not fill a new field fails to compile.

#[path = "../../reports/edge.rs"]
pub(crate) mod edge;

use serde::de::DeserializeOwned;
use serde_json::Value;

/// Reads a report. Callers keep `json` for `-o json`, which must also show the fields of later versions.
pub(crate) fn parse<T: DeserializeOwned>(json: &Value) -> Result<T, String> {
    T::deserialize(json).map_err(|cause| format!("cannot read the server's report: {cause}"))
}
