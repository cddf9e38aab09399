//! The final check of a run, which compares the whole state as one caller sees it.

use glimpse_tests::{Client, Persona};
use serde_json::Value;

use super::Model;
use crate::step::Listing;

impl Model {
    /// Asserts that listing and showing every image as this caller matches the model.
    pub(crate) async fn compare_all(&self, client: &Client, caller: &Persona) {
        for (sort, limit, query) in [
            (None, 3, "limit=3"),
            (Some(("id", true)), 3, "sort=id:asc&limit=3"),
            (Some(("name", true)), 2, "sort=name:asc&limit=2"),
            (Some(("size", false)), 5, "sort=size&limit=5"),
        ] {
            let listing = Listing {
                sort,
                limit,
                ..Listing::default()
            };
            let listed = client.list_all(query).await;
            let wanted = self.all_pages(caller, &listing);
            assert_eq!(listed, wanted, "{} {query}", caller.user);
        }
        for id in self.ids() {
            let shown = client.show(&id).await;
            let Some(image) = self.visible_image(caller, &id) else {
                assert_eq!(shown.status, 404, "{} {id}", caller.user);
                continue;
            };
            let shown: Value = shown.expect(200).json();
            image
                .compare(&shown)
                .unwrap_or_else(|difference| panic!("{difference}: {shown}"));
        }
    }
}
