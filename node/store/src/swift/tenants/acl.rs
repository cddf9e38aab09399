//! Who else gets into the container of an image (image-api 7.3).

use http::Method;

use crate::{
    projects::Readers,
    remote::web::Request,
    swift::{Config, location::is_project},
};

/// Bytes of a list at most. Swift would refuse a longer header, and so keep the list of before.
const MOST: usize = 8000;

/// Sets both lists of a container.
pub(super) fn request(config: &Config, container: &str, readers: &Readers) -> Request {
    let read = match readers {
        Readers::All if config.public_acl => "*:*".to_owned(),
        Readers::All => String::new(),
        Readers::Projects(projects) => list(container, projects),
    };
    Request::new(Method::POST, [container])
        .header("x-container-read", read)
        .header("x-container-write", list(container, &config.admin_tenants))
}

/// A member can be any text, such as `*` or `.r`, which would let everybody in.
fn list(container: &str, projects: &[String]) -> String {
    let mut list = String::new();
    for project in projects.iter().filter(|project| is_project(project)) {
        if list.len() + project.len() >= MOST {
            tracing::warn!(container, "an ACL has no room for all of its projects");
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
    fn a_list_names_only_projects_and_fits_into_a_header() {
        let members = ["a", "*", ".r", "b:*,*", "", "c\n", "d"].map(str::to_owned);
        assert_eq!(list("c", &members), "a:*,d:*");
        assert!((7900..8100).contains(&list("c", &vec!["a".repeat(64); 200]).len()));
    }
}
