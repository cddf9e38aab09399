//! Parses the headers in which a reverse proxy reports the URL that the client used.

use glimpse_http::framing;
use http::HeaderMap;

/// The original scheme, host and path prefix as reported by a proxy, like oslo.middleware's `HTTPProxyToWSGI`. These
/// values are used to build links, so invalid ones are ignored.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Forwarded<'a> {
    pub(crate) scheme: Option<&'static str>,
    pub(crate) host: Option<&'a str>,
    /// The path prefix, with a leading slash and no trailing slash.
    pub(crate) prefix: Option<&'a str>,
}

impl<'a> Forwarded<'a> {
    /// Reads the first element of `Forwarded`, falling back to `X-Forwarded-Proto` and `X-Forwarded-Host` if that
    /// header is absent. `X-Forwarded-Prefix` applies in both cases.
    pub(crate) fn from_headers(headers: &'a HeaderMap) -> Self {
        let (proto, host) = match header_text(headers, "forwarded") {
            Some(all) => {
                let mut proto = None;
                let mut host = None;
                for pair in all.split(',').next().unwrap_or_default().split(';') {
                    let (name, value) = pair.split_once('=').unwrap_or_default();
                    // Strip the quotes that a host with a port must have (RFC 7239 4).
                    let value = value.trim().trim_matches('"');
                    match name.trim() {
                        name if name.eq_ignore_ascii_case("proto") => proto = Some(value),
                        name if name.eq_ignore_ascii_case("host") => host = Some(value),
                        _ => {}
                    }
                }
                (proto, host)
            }
            None => (
                header_text(headers, "x-forwarded-proto"),
                header_text(headers, "x-forwarded-host"),
            ),
        };
        let is_path_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~%".contains(&byte);
        Self {
            scheme: proto.and_then(|proto| {
                ["http", "https"]
                    .into_iter()
                    .find(|scheme| proto.eq_ignore_ascii_case(scheme))
            }),
            host: host.filter(|host| !host.is_empty() && framing::is_authority(host.as_bytes())),
            prefix: header_text(headers, "x-forwarded-prefix")
                .filter(|path| path.starts_with('/') && path.bytes().all(is_path_byte))
                .map(|path| path.trim_end_matches('/')),
        }
    }
}

/// Returns a header's value if it is non-empty text.
pub(crate) fn header_text<'a>(headers: &'a HeaderMap, name: &'static str) -> Option<&'a str> {
    let value = headers.get(name)?.to_str().ok()?;
    (!value.is_empty()).then_some(value)
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn invalid_forwarded_values_are_ignored() {
        let of = |sent: &[(&'static str, &'static str)]| {
            let mut headers = HeaderMap::new();
            for (name, value) in sent {
                headers.append(*name, HeaderValue::from_static(value));
            }
            let found = Forwarded::from_headers(&headers);
            (
                found.scheme,
                found.host.map(str::to_owned),
                found.prefix.map(str::to_owned),
            )
        };
        let host = |name: &str| Some(name.to_owned());
        let one = "for=192.0.2.1;Proto=HTTPS;host=\"a:8\", host=b";
        let two = "proto=http";
        assert_eq!(
            of(&[("forwarded", one), ("x-forwarded-prefix", "/p/")]),
            (Some("https"), host("a:8"), host("/p"))
        );
        // The two header styles are never mixed: `Forwarded` takes precedence.
        let old = [("x-forwarded-proto", "https"), ("x-forwarded-host", "c")];
        assert_eq!(of(&old), (Some("https"), host("c"), None));
        assert_eq!(
            of(&[("forwarded", two), old[0], old[1]]),
            (Some("http"), None, None)
        );
        for bad in ["evil/x", "x@evil", "a, b", "<evil>", ""] {
            assert_eq!(
                of(&[("x-forwarded-host", bad), ("x-forwarded-proto", bad)]),
                (None, None, None)
            );
            assert_eq!(of(&[("x-forwarded-prefix", bad)]), (None, None, None));
        }
        assert_eq!(of(&[("forwarded", "host=\"a/b\";;=")]), (None, None, None));
    }
}
