//! Puts a failed request or an error response into the user's terms. The cause often lies between the client and the
//! server, in a proxy, a load balancer or TLS, which neither the HTTP library nor a bare status says.

use std::io::{self, ErrorKind};

use glimpse_base::{
    http_client,
    proxy_variables::{ProxyVariables, SelectedProxy},
    text::terminal::escape_inline,
};
use http::StatusCode;
use reqwest::Url;
use serde_json::Value;

use crate::transport::{BufferedResponse, header_text};

/// The most characters that are shown of a body in plain text.
const MAX_TEXT_CHARS: usize = 300;

const PROXY_LOGIN: &str = "the proxy requires a valid login; give it in the proxy's variable, as in http://USER:PASSWORD@HOST:PORT";

/// Parts of the libraries' messages, each with its meaning. They pass these errors on only as text. The first match wins.
/// TLS errors are here only if a client has its own remedy. `glimpse_base::tls::describe_error` words the others.
const EXPLANATIONS: [(&str, &str); 8] = [
    ("proxy authorization required", PROXY_LOGIN),
    (
        "tunnel error",
        "the proxy did not connect to the server; if the server can be reached directly, add it to no_proxy",
    ),
    (
        "UnknownIssuer",
        "the certificate is from an unknown CA; name that CA's file in OS_CACERT, or in the cloud's cacert",
    ),
    (
        "CertificateRequired",
        "the server requires a client certificate; set OS_CERT and OS_KEY, or the cloud's cert and key",
    ),
    (
        "InvalidContentType",
        "this port does not use TLS; try http:// in place of https://",
    ),
    (
        "invalid HTTP version",
        "this port does not use plain HTTP; try https:// in place of http://",
    ),
    (
        "connection closed before message completed",
        "the server, or a proxy or load balancer in front of it, closed the connection without a response",
    ),
    (
        "end of file before message length reached",
        "the server, or a proxy or load balancer in front of it, closed the connection during the response",
    ),
];

/// Formats a request error with the server's origin, its proxy and the cause. The rest of the URL is omitted because it
/// may contain secrets.
pub fn format_request_error(error: reqwest::Error) -> String {
    let Some(url) = error.url().cloned() else {
        return explain_cause(error);
    };
    let mut text = url.origin().ascii_serialization();
    if let Some(proxy) = find_proxy(&url) {
        text += &format!(", through {proxy}");
    }
    format!("{text}: {}", explain_cause(error))
}

fn find_proxy(url: &Url) -> Option<SelectedProxy> {
    ProxyVariables::of_process().select(url)
}

/// Returns what an error means, followed by the library's own words. An unknown error keeps all of its causes.
fn explain_cause(error: reqwest::Error) -> String {
    let error = error.without_url();
    let all = http_client::format_causes(&error);
    let is_refused = http_client::causes(&error)
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == ErrorKind::ConnectionRefused);

    let meaning = if error.proxy_url().is_some() {
        "cannot connect to the proxy; check its address, or add the server to no_proxy"
    } else if let Some((_, meaning)) = EXPLANATIONS
        .into_iter()
        .find(|(words, _)| all.contains(words))
    {
        meaning
    } else if is_refused {
        "cannot connect; check that the server is running at this address"
    } else if error.is_dns() {
        "the host name cannot be resolved; check its spelling and this machine's DNS"
    } else if error.is_timeout() && error.is_connect() {
        "connecting timed out; check the address, and whether a firewall blocks it or a proxy is needed"
    } else if error.is_timeout() {
        "the response timed out"
    } else {
        return all;
    };
    match http_client::causes(&error).last() {
        Some(cause) => format!("{meaning} ({cause})"),
        None => meaning.to_owned(),
    }
}

/// Formats an error response as its status, followed by the server's message or else the likely cause.
pub(crate) fn format_error_response(status: StatusCode, body: &[u8]) -> String {
    let message = match serde_json::from_slice::<Value>(body) {
        Ok(response) => {
            let message = response["message"].as_str();
            let message = message.or_else(|| response["error"]["message"].as_str());
            // Other Image API servers send the message as HTML with line breaks.
            message.unwrap_or_default().replace("<br />", " ")
        }
        Err(_) => explain_other_body(status, body),
    };

    let words: Vec<&str> = message.split_whitespace().collect();
    if words.is_empty() {
        status.to_string()
    } else {
        format!("{status}: {}", escape_inline(&words.join(" ")))
    }
}

/// Explains an error response that is not JSON, although the request has asked for that.
fn explain_other_body(status: StatusCode, body: &[u8]) -> String {
    let is_page = is_web_page(body);
    let meaning = match status.as_u16() {
        300..400 => "",
        407 => PROXY_LOGIN,
        _ if !is_page && !body.is_empty() => {
            let text = str::from_utf8(body).unwrap_or_default();
            return text.chars().take(MAX_TEXT_CHARS).collect();
        }
        502 => "a proxy or load balancer got no valid response from the server",
        504 => "a proxy or load balancer stopped waiting for the server",
        503 if is_page => "a proxy or load balancer has no working server to send the request to",
        413 if is_page => {
            "a proxy or load balancer limits the size of requests; ask its operator to raise the limit"
        }
        _ if is_page => {
            "the response is a web page, probably from a proxy, a load balancer or another service"
        }
        _ => "",
    };
    meaning.to_owned()
}

fn is_web_page(body: &[u8]) -> bool {
    body.trim_ascii_start().starts_with(b"<")
}

impl BufferedResponse {
    /// Describes an error response, with the target of a redirect and the proxy that may have sent it.
    pub(crate) fn describe_error(&self) -> String {
        let mut text = format_error_response(self.status, &self.body);
        if self.status.is_redirection()
            && let Some(location) = header_text(&self.headers, "location")
            && let Ok(target) = self.url.join(location)
        {
            text += &format!(
                ": redirected to {}{}; credentials do not follow redirects, so give the final address if that is the service",
                target.origin().ascii_serialization(),
                target.path()
            );
        }

        if serde_json::from_slice::<Value>(&self.body).is_err() {
            text += &self.describe_proxy();
        }
        text
    }

    /// Describes a successful response whose body is not JSON.
    pub(crate) fn describe_invalid_json(&self, cause: &serde_json::Error) -> String {
        let server = self.url.origin().ascii_serialization();
        let what = if is_web_page(&self.body) {
            "a web page in place of JSON; check the address, and whether a proxy or a sign-in page is in the way".to_owned()
        } else {
            format!("a response that is not valid JSON: {cause}")
        };
        format!("{server} sent {what}{}", self.describe_proxy())
    }

    fn describe_proxy(&self) -> String {
        let proxy = find_proxy(&self.url);
        proxy.map_or_else(String::new, |proxy| format!(" (through {proxy})"))
    }
}
