//! Container ACLs, which give other projects access to an image's container.

use glimpse_config::sections::swift::{Config, is_project_id};
use http::Method;

use crate::{projects::Readers, remote::http_client::Request};

/// Maximum length of an ACL in bytes. Swift would reject a longer header and keep the previous ACL.
const MAX_ACL_BYTES: usize = 8000;

/// Builds the request that sets a container's read and write ACLs.
pub(super) fn build_acl_request(config: &Config, container: &str, readers: &Readers) -> Request {
    let read = match readers {
        Readers::All if config.public_acl => "*:*".to_owned(),
        Readers::All => String::new(),
        Readers::Projects(projects) => format_acl(container, projects),
    };
    let write = format_acl(container, &config.admin_tenants);
    Request::new(Method::POST, [container])
        .header("x-container-read", read)
        .header("x-container-write", write)
}

/// Formats projects as an ACL, skipping invalid project IDs. An image member can be any string, such as `*` or `.r`,
/// which would grant access to everyone.
fn format_acl(container: &str, projects: &[String]) -> String {
    let mut list = String::new();
    for project in projects.iter().filter(|project| is_project_id(project)) {
        if list.len() + project.len() >= MAX_ACL_BYTES {
            tracing::warn!(
                container,
                "a container ACL reached its size limit, so some projects were left out"
            );
            break;
        }
        list += &format!("{project}:*,");
    }
    list.pop();
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acl_holds_valid_projects_within_size_limit() {
        let members = ["a", "*", ".r", "b:*,*", "", "c\n", "d"].map(str::to_owned);
        assert_eq!(format_acl("c", &members), "a:*,d:*");
        assert!((7900..8100).contains(&format_acl("c", &vec!["a".repeat(64); 200]).len()));
    }
}
