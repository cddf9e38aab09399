//! Tests the role `image-host` on a registry in an SQL database.

use glimpse_tests::{Database, Persona, Setup};
use serde_json::json;

use crate::on_both;

async fn role_reads_and_holds_a_private_image(database: Database) {
    let database = database.migrated();
    let node = Setup::trusted().with_database(&database).start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let host = node.client_of(&Persona::new("hosts", &["image-host"]));
    let private = json!({"visibility": "private"});
    let id = owner.create_active(private, "data").await;

    assert_eq!(host.list_all("visibility=private").await, [id.as_str()]);
    assert_eq!(host.download(&id).await.expect(200).text(), "data");
    let hold = format!("/v2/images/{id}/glimpse/v1/hold");
    host.call("POST", &hold).send().await.expect(200);
    host.remove(&id).await.expect(404);
}

on_both!(role_reads_and_holds_a_private_image);
