//! Converts the parameters of Glance's database URL that `registry.url` would refuse, or would read differently.

use std::path::Path;

use glimpse_sql::Target;

use super::{
    draft::{Draft, format_group_and_option},
    options::Options,
    timeouts::{Wait, convert_timeout},
};

/// The option whose value oslo.db appends to the URL's parameters.
const MORE_PARAMETERS: &str = "connection_parameters";

/// Returns the value for `registry.url`. The login in `url` must be encoded.
pub(super) fn convert_url_parameters(
    url: &str,
    options: &Options,
    source: &str,
    draft: &mut Draft,
) -> String {
    let (base, query) = url.split_once('?').unwrap_or((url, ""));
    if let Some(more) = options.get_non_empty("database", MORE_PARAMETERS) {
        let query = format!("{query}&{}", more.trim_start_matches('?'));
        let joined = convert_query(base, &query, source, draft);
        let Err(why) = Target::parse(&joined, None) else {
            return joined;
        };
        let why = format!("is left out, because with it the URL {why}");
        draft.report_lost_option(format_group_and_option("database", MORE_PARAMETERS), why);
    }
    convert_query(base, query, source, draft)
}

fn convert_query(base: &str, query: &str, source: &str, draft: &mut Draft) -> String {
    // An `@` may belong to a password that is not encoded. Leave that for the URL's parser to refuse.
    if query
        .split('&')
        .any(|parameter| parameter.contains('@') && !parameter.contains('='))
    {
        return format!("{base}?{query}");
    }

    // SQLAlchemy drops the parameters that have no value.
    let mut parameters: Vec<(&str, &str)> = query
        .split('&')
        .filter_map(|parameter| parameter.split_once('='))
        .filter(|(_, value)| !value.is_empty())
        .collect();
    if let Some(path) = Target::option_file(query) {
        remove_unreadable_option_file(&path, &mut parameters, source, draft);
    }

    let mut kept = Vec::new();
    for &(name, value) in &parameters {
        match name {
            "connect_timeout" | "read_timeout" | "write_timeout" => {
                convert_timeout(value, Wait::Database, 0, source, draft);
            }
            "init_command" | "bind_address" => {
                let why =
                    format!("{name} is left out, because the node sets up its own connections");
                draft.report_dropped_option(source, why);
            }
            _ => kept.push(format!("{name}={value}")),
        }
    }
    if encrypts_without_verifying(&parameters) {
        let why = "has no ssl_ca, so the node verifies the server's certificate against the system's CAs, although \
                   Glance verifies nothing; if that fails, add ssl_ca or ssl_verify_cert=false";
        draft.report_note(source, why);
    }

    if kept.is_empty() {
        base.to_owned()
    } else {
        format!("{base}?{}", kept.join("&"))
    }
}

/// PyMySQL ignores an option file that it cannot open, whereas `registry.url` must name one that can be read.
fn remove_unreadable_option_file(
    path: &Path,
    parameters: &mut Vec<(&str, &str)>,
    source: &str,
    draft: &mut Draft,
) {
    let Err(cause) = std::fs::File::open(path) else {
        return;
    };

    let path = path.display();
    let why = format!("read_default_file and read_default_group are left out: {path}: {cause}");
    // `from-glance` may run on another host than Glance, where the file can exist.
    if draft.is_for_start {
        draft.report_note(source, why);
    } else {
        draft.report_lost_option(source, why);
    }
    parameters.retain(|(name, _)| !name.replace('-', "_").starts_with("read_default_"));
}

/// Whether PyMySQL would use TLS without verifying the server, which `registry.url` does only on request.
fn encrypts_without_verifying(parameters: &[(&str, &str)]) -> bool {
    let mut encrypts = false;
    for &(name, _) in parameters {
        match name {
            "ssl_cert" | "ssl_key" | "ssl_cipher" | "ssl_check_hostname" => encrypts = true,
            _ if name.starts_with("ssl") || name.starts_with("read_default_") => return false,
            _ => {}
        }
    }
    encrypts
}
