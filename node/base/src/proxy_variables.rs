//! Selects a proxy from `http_proxy`, `https_proxy`, `all_proxy` and `no_proxy` by the rules of Python's `requests`. A
//! command must send its token the same way as the `openstack` client, and reqwest's own rules differ: it prefers the
//! names in upper case, ignores ports in `no_proxy`, and silently skips a proxy that it cannot use.

use std::{collections::BTreeMap, fmt};

use reqwest::Url;

use crate::no_proxy;

/// The proxy variables of an environment. They may contain passwords, so this type does not implement `Debug`.
pub struct ProxyVariables(BTreeMap<String, String>);

/// The proxy for one server. It is displayed with its variable, and without credentials.
pub struct SelectedProxy {
    variable: String,
    url: Option<Url>,
}

impl ProxyVariables {
    /// Takes the proxy variables from all variables of an environment.
    pub fn new(environment: &BTreeMap<String, String>) -> Self {
        let mut variables = environment.clone();
        variables.retain(|name, _| name.to_ascii_lowercase().ends_with("_proxy"));
        // In a CGI script, this variable comes from a request's header.
        if environment.contains_key("REQUEST_METHOD") {
            variables.remove("HTTP_PROXY");
        }
        Self(variables)
    }

    /// Returns those of this process.
    pub fn of_process() -> Self {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        Self::new(&variables.collect())
    }

    /// Returns the proxy for requests to `url`, or `None` if they are sent directly.
    pub fn select(&self, url: &Url) -> Option<SelectedProxy> {
        let mut lists = ["no_proxy", "NO_PROXY"]
            .into_iter()
            .filter_map(|name| self.0.get(name));
        if let Some(list) = lists.find(|list| !list.is_empty()) {
            let entries = Vec::from_iter(list.split(',').map(|entry| entry.trim().to_owned()));
            if no_proxy::matches(&entries, url) {
                return None;
            }
        }

        let (variable, value) = self.find(url.scheme()).or_else(|| self.find("all"))?;
        let url = if value.contains("://") {
            Url::parse(value)
        } else {
            Url::parse(&format!("http://{value}"))
        };
        Some(SelectedProxy {
            variable: variable.clone(),
            url: url.ok(),
        })
    }

    /// The name in lower case wins, even if its value is empty.
    fn find(&self, scheme: &str) -> Option<(&String, &String)> {
        let name = format!("{scheme}_proxy");
        let found = self.0.get_key_value(&name);
        let found = found.or_else(|| self.0.get_key_value(&name.to_ascii_uppercase()));
        found.filter(|(_, value)| !value.is_empty())
    }
}

impl SelectedProxy {
    /// Returns the proxy's URL with its credentials. Fails with advice unless it is an HTTP proxy.
    pub fn url(&self) -> Result<Url, String> {
        match &self.url {
            Some(url) if matches!(url.scheme(), "http" | "https") => Ok(url.clone()),
            Some(_) | None => Err(format!(
                "{self} cannot be used: set {} to an HTTP proxy, as in http://proxy.example.org:3128, or unset it, or add \
                 the server to no_proxy",
                self.variable
            )),
        }
    }
}

impl fmt::Display for SelectedProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the proxy ")?;
        if let Some(url) = &self.url {
            write!(
                f,
                "{}://{}",
                url.scheme(),
                url.host_str().unwrap_or_default()
            )?;
            if let Some(port) = url.port() {
                write!(f, ":{port}")?;
            }
            f.write_str(" ")?;
        }
        write!(f, "in {}", self.variable)
    }
}
