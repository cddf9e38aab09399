//! Reads the address, the certificate and the timeouts from uWSGI's file. Under uWSGI, Glance ignores its own options
//! for the first two.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
};

use anyhow::{Context as _, bail};

use super::{
    direct::{OWN_GROUP, UWSGI_FILE},
    draft::{Draft, format_group_and_option},
    files::{FileLocator, MAX_FILE_BYTES},
    ini::DEFAULT,
    options::Options,
    timeouts::convert_uwsgi_timeout,
};

const FILE: &str = "glance-api-uwsgi.ini";
const GROUP: &str = "uwsgi";

/// The options that open an HTTP listener, in order of preference.
const LISTENERS: [&str; 5] = [
    "https",
    "https-socket",
    "http",
    "http-socket",
    "http11-socket",
];

/// The options that read further files or restrict clients.
const UNSUPPORTED: [&str; 9] = [
    "envdir", "ini", "include", "inherit", "yaml", "xml", "json", "https2", "sni",
];

/// Replaces Glance's address and certificate with those in the uWSGI file, if there is one.
pub(super) fn convert_uwsgi_file(options: &mut Options, files: &FileLocator, draft: &mut Draft) {
    let named = options.get(OWN_GROUP, UWSGI_FILE);
    if named.as_deref() == Some("") {
        return;
    }
    let Some(path) = files.find_referenced_file(named.as_deref().unwrap_or(FILE)) else {
        if let Some(named) = named {
            draft.report_lost_option(
                format_group_and_option(OWN_GROUP, UWSGI_FILE),
                format!("{named} was not found"),
            );
        }
        return;
    };
    if let Err(cause) = convert_listener(&path, options, draft) {
        draft.report_lost_option(path.display().to_string(), cause);
    }
}

fn convert_listener(path: &Path, options: &mut Options, draft: &mut Draft) -> anyhow::Result<()> {
    let text = glimpse_base::text::read_at_most(path, MAX_FILE_BYTES)?;
    let entries = parse(&text);
    for (name, value) in &entries {
        convert_uwsgi_timeout(name, value, &format_group_and_option(GROUP, name), draft);
        if let Some(why) = describe_visible_loss(name, value) {
            draft.report_lost_option(format_group_and_option(GROUP, name), why);
        }
        let is_rule = name.starts_with("route") && !value.ends_with("donotlog:");
        let variable = value.split('=').next().unwrap_or_default();
        let sets_option = *name == "env" && variable.starts_with("OS_") && variable.contains("__");
        if *name == "env"
            && let Some((_, text)) = value.split_once('=')
        {
            draft.variables.insert(variable.to_owned(), text.to_owned());
        }
        if is_rule || sets_option || UNSUPPORTED.contains(name) {
            draft.report_lost_option(
                format_group_and_option(GROUP, name),
                "this option of uWSGI is not supported",
            );
        }
    }

    let mut listeners = LISTENERS
        .iter()
        .flat_map(|wanted| entries.iter().filter(move |(name, _)| name == wanted));
    let Some(&(name, value)) = listeners.next() else {
        let why = "has no HTTP listener, so the node serves HTTP at bind_host and bind_port, without the web server's TLS and rules";
        if draft.is_for_start {
            bail!(why);
        }
        draft.report_note(path.display().to_string(), why);
        return Ok(());
    };
    for (name, _) in listeners {
        draft.report_lost_option(
            format_group_and_option(GROUP, name),
            "the node has only one listener",
        );
    }

    // The value is ADDRESS[,CERTIFICATE,KEY[,CIPHERS[,CLIENT_CA]]].
    let source = format_group_and_option(GROUP, name);
    let mut parts = value.split(',').map(str::trim);
    let address = parts.next().and_then(|text| parse_address(text, &entries));
    if name.starts_with("https") {
        for (key, option) in [("api.tls.cert", "cert_file"), ("api.tls.key", "key_file")] {
            let file = parts.next().filter(|file| !file.is_empty());
            draft.set(
                key,
                file.with_context(|| format!("{name} needs a certificate and a key"))?,
                &source,
            );
            options.remove(DEFAULT, option);
        }
        if parts.nth(1).is_some() {
            draft.report_lost_option(&source, "the API does not request client certificates");
        }
    } else if options.get_non_empty(DEFAULT, "cert_file").is_some() {
        draft.report_lost_option(
            &source,
            "the node uses TLS, because [DEFAULT] cert_file is set",
        );
    }

    let address = address.with_context(|| format!("{name} must have an IP address and a port"))?;
    options.set(DEFAULT, "bind_host", &address.ip().to_string());
    options.set(DEFAULT, "bind_port", &address.port().to_string());
    draft.report_note(
        source,
        "gives the address, instead of bind_host and bind_port",
    );
    Ok(())
}

/// Returns what clients notice if the node ignores an option.
fn describe_visible_loss(name: &str, value: &str) -> Option<&'static str> {
    match name {
        // Deployment tools close each connection only because uWSGI needs it.
        "add-header" if !value.to_lowercase().starts_with("connection:") => {
            Some("responses lack this header: add it in the load balancer")
        }
        "limit-post" if value != "0" => {
            Some("larger requests are accepted: set image_size_cap instead")
        }
        "mount" if !value.starts_with("/=") => Some("the API is served at /, without this prefix"),
        _ => None,
    }
}

/// Returns the options in `[uwsgi]`. Unlike Python's parsers, uWSGI's allows repeated names and indented lines.
fn parse(text: &str) -> Vec<(&str, &str)> {
    let mut entries = Vec::new();
    let mut section = "";
    for line in text
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with(['#', ';']))
    {
        if let Some(name) = line.strip_prefix('[') {
            section = name.trim_end_matches(']');
        } else if section == GROUP
            && let Some((name, value)) = line.split_once('=')
        {
            entries.push((name.trim(), value.trim()));
        }
    }
    entries
}

/// Parses `HOST:PORT`, `:PORT`, or `=N` for the address of a `shared-socket`.
fn parse_address<'a>(mut text: &'a str, entries: &[(&str, &'a str)]) -> Option<SocketAddr> {
    if let Some(index) = text.strip_prefix('=') {
        let mut shared = entries.iter().filter(|(name, _)| *name == "shared-socket");
        text = shared.nth(index.parse().ok()?)?.1;
    }
    let (host, port) = text.rsplit_once(':')?;
    let host = match host.trim_matches(['[', ']']) {
        "" | "*" => "0.0.0.0",
        "localhost" => "127.0.0.1",
        host => host,
    };
    Some(SocketAddr::new(
        host.parse::<IpAddr>().ok()?,
        port.parse().ok()?,
    ))
}
