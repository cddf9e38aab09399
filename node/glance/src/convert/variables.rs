//! Converts the environment variables that Python's HTTP libraries read: the proxies and the CA bundle. An option for
//! the same purpose takes precedence.

use std::collections::BTreeMap;

use glimpse_config::no_proxy;
use reqwest::Url;

use super::{converters::add_scheme_if_missing, draft::Draft, types};

type Variables = BTreeMap<String, String>;

/// A variable that is set and not empty.
struct Variable {
    /// Its name in the report.
    source: String,
    value: String,
}

/// Sets the keys that follow from the variables. Call it after the accounts and the stores have been converted.
pub(super) fn convert_library_variables(draft: &mut Draft) {
    let variables = std::mem::take(&mut draft.variables);
    convert_proxies(&variables, draft);
    convert_ca_bundle(&variables, draft);
}

fn convert_proxies(variables: &Variables, draft: &mut Draft) {
    let exceptions = find_in_either_case(variables, "no_proxy");
    let exceptions = exceptions.map_or_else(Vec::new, |found| types::parse_list(&found.value));

    for scheme in ["http", "https"] {
        let key = format!("outbound.{scheme}_proxy");
        if draft.get_string(&key).is_none()
            && let Some(proxy) = find_proxy(variables, scheme)
        {
            draft.set(&key, proxy.value, &proxy.source);
            draft.set("outbound.no_proxy", exceptions.clone(), "variable no_proxy");
            draft.report_note(proxy.source, format!("sets {key}"));
        }
    }

    // A store has one proxy for all its requests, so the address that it calls first decides.
    for store in draft.stores_mut() {
        let url = store.get_string("s3.endpoint");
        let url = url.or(store.get_string("swift.auth_url"));
        if let Some(proxy) = find_proxy_for_url(variables, &exceptions, url) {
            store.set_if_missing("proxy", &proxy.value, &proxy.source);
        }
    }

    let keystone = draft.get_string("auth.keystone.auth_url");
    if let Some(proxy) = find_proxy_for_url(variables, &exceptions, keystone) {
        let why = "does not apply to Keystone and Barbican, which the node always calls directly";
        draft.report_note(proxy.source, why);
    }
}

fn find_proxy_for_url(
    variables: &Variables,
    exceptions: &[String],
    url: Option<&str>,
) -> Option<Variable> {
    let url = Url::parse(url?).ok()?;
    if no_proxy::matches(exceptions, &url) {
        None
    } else {
        find_proxy(variables, url.scheme())
    }
}

fn find_proxy(variables: &Variables, scheme: &str) -> Option<Variable> {
    let mut proxy = find_in_either_case(variables, &format!("{scheme}_proxy"))
        .or_else(|| find_in_either_case(variables, "all_proxy"))?;
    proxy.value = add_scheme_if_missing("http", &proxy.value);
    Some(proxy)
}

/// The library `requests` trusts this bundle wherever no option names one.
fn convert_ca_bundle(variables: &Variables, draft: &mut Draft) {
    let bundle =
        find(variables, "REQUESTS_CA_BUNDLE").or_else(|| find(variables, "CURL_CA_BUNDLE"));

    // S3's library prefers a variable of its own.
    let aws_bundle = find(variables, "AWS_CA_BUNDLE");
    for store in draft.stores_mut() {
        let chosen = match store.get_string("type") {
            Some("s3") => aws_bundle.as_ref().or(bundle.as_ref()),
            Some("http" | "swift") => bundle.as_ref(),
            _ => None,
        };
        if let Some(chosen) = chosen {
            store.set_if_missing("https_ca_certificates_file", &chosen.value, &chosen.source);
        }
    }

    let Some(bundle) = bundle else {
        return;
    };
    for (key, needed) in [
        ("auth.keystone.cafile", "auth.keystone.auth_url"),
        ("key_manager.cafile", "auth.keystone.auth_url"),
        ("limits.keystone.cafile", "limits.keystone.auth_url"),
    ] {
        let is_missing = draft.get_string(key).is_none_or(str::is_empty);
        if is_missing && draft.get_string(needed).is_some() {
            draft.set(key, bundle.value.as_str(), &bundle.source);
        }
    }
}

/// As in Python, the name in lower case wins, even if its value is empty.
fn find_in_either_case(variables: &Variables, name: &str) -> Option<Variable> {
    if variables.contains_key(name) {
        find(variables, name)
    } else {
        find(variables, &name.to_uppercase())
    }
}

fn find(variables: &Variables, name: &str) -> Option<Variable> {
    let value = variables.get(name).filter(|value| !value.is_empty())?;
    Some(Variable {
        source: format!("variable {name}"),
        value: value.clone(),
    })
}
