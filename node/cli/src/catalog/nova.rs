//! Asks the Nova of every region whether a server uses an image. Download counts cannot tell, because Nova's image
//! cache and RBD clones use an image without downloading it.

use glimpse_client::{Client, Login, header_text};
use glimpse_keystone::cloud::{self, Cloud};
use reqwest::{Method, RequestBuilder};
use serde_json::Value;

use crate::{client::ServerOptions, output::CommandError, progress::WaitNotice};

const VERSION_HEADER: &str = "openstack-api-version";
/// The first microversion that shows cells that are down.
const MICROVERSION: &str = "compute 2.69";

/// The clouds whose servers may use the catalog's images.
pub(super) struct Clouds(Vec<Cloud>);

impl Clouds {
    pub(super) fn load(server: &ServerOptions, others: &[String]) -> Result<Self, CommandError> {
        let mut clouds = vec![server.load_cloud_settings(None)?];
        for name in others {
            let other = cloud::find_without_variables(name, &cloud::environment());
            let mut other = other.map_err(CommandError::Usage)?;
            other.ask_for_missing_password();
            clouds.push(other);
        }
        Ok(Self(clouds))
    }

    /// Returns a region in which a server uses the image, or `None` if every region has answered that none does.
    pub(super) async fn find_region_using_image(
        &self,
        image: &str,
    ) -> Result<Option<String>, CommandError> {
        let _notice = WaitNotice::start("Nova");
        for cloud in &self.0 {
            for (region, nova) in Login::from_cloud(cloud)?
                .nova_clients_by_region(cloud)
                .await?
            {
                let is_used = any_server_uses_image(&nova, image).await;
                if is_used.map_err(|cause| format!("Nova in region {region}: {cause}"))? {
                    return Ok(Some(region));
                }
            }
        }
        Ok(None)
    }
}

async fn any_server_uses_image(nova: &Client, image: &str) -> Result<bool, CommandError> {
    require_nova_cells_up(nova).await?;
    // The usual list omits soft-deleted servers, which their owners can still restore.
    for filter in ["", "&deleted=true&status=SOFT_DELETED"] {
        let path = format!("/servers?all_tenants=1&limit=1&image={image}{filter}");
        if !fetch_nova_list(nova, &path, "servers").await?.is_empty() {
            return Ok(true);
        }
    }
    require_nova_cells_up(nova).await?;
    Ok(false)
}

/// Fails if a cell is down, because a filtered list of servers silently omits such cells. The list of services always
/// shows them. An unfiltered list of servers does so only while its first page has room.
async fn require_nova_cells_up(nova: &Client) -> Result<(), CommandError> {
    let services = fetch_nova_list(nova, "/os-services", "services").await?;
    if services
        .iter()
        .any(|service| service["status"] == "UNKNOWN")
    {
        return Err("a cell is down".into());
    }
    Ok(())
}

async fn fetch_nova_list(nova: &Client, path: &str, key: &str) -> Result<Vec<Value>, CommandError> {
    let with = |request: RequestBuilder| request.header(VERSION_HEADER, MICROVERSION);
    let response = nova.call(Method::GET, path, with).await?;
    let body = response.json()?;
    let has_version = header_text(&response.headers, VERSION_HEADER) == Some(MICROVERSION);
    let items = if has_version {
        body[key].as_array().cloned()
    } else {
        None
    };
    items.ok_or_else(|| format!("the response is not that of the API {MICROVERSION}").into())
}
