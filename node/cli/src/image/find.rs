//! Looks up images by name or ID.

use glimpse_client::{Client, escape};
use serde_json::Value;

/// Finds an image by ID, or else by name, which must be unique. Hidden and community images are searched only if no
/// normally listed image has the name.
pub async fn find(client: &Client, image: &str) -> Result<Value, String> {
    if uuid::Uuid::try_parse(image).is_ok()
        && let Some(found) = client.find(&format!("/v2/images/{image}")).await?
    {
        return Ok(found);
    }
    for more in ["", "&os_hidden=true", "&visibility=community"] {
        let path = format!("/v2/images?name=eq:{}{more}", escape(image));
        let mut found = client.list(&path, "images", 10).await?;
        match found.len() {
            0 => {}
            1 => return Ok(found.remove(0)),
            _ => {
                let ids: Vec<&str> = found.iter().map(id).collect();
                return Err(format!(
                    "several images have the name {image}; use one of these IDs: {}",
                    ids.join(", ")
                ));
            }
        }
    }
    Err(format!("there is no image {image}"))
}

/// Returns the ID from an image record.
pub fn id(image: &Value) -> &str {
    image["id"].as_str().unwrap_or_default()
}
