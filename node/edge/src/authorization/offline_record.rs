//! Derives the image record for a client that an offline edge has authorized itself.
//!
//! The cached records are those that other clients saw, and the upstream may hide properties and locations by role. A
//! record that lacks a property can start a server on the wrong host, and one with too many leaks them. The client
//! therefore gets the whole record for its roles, or none.

use std::sync::Arc;

use bytes::Bytes;
use glimpse_auth::{
    Context,
    policy::{Policy, Target, protection::Action},
};
use glimpse_protocol::attribute::LAST_IMPORT_ERROR;
use serde_json::{Map, Value};

use crate::grants::{Grant, Roles};

pub(super) type Record = Map<String, Value>;

/// The fields that are not properties.
const BASE_FIELDS: &str = "id name status visibility protected owner size virtual_size checksum disk_format \
    container_format min_disk min_ram tags created_at updated_at self file schema stores os_hidden os_hash_algo \
    os_hash_value locations direct_url";
/// The properties that only the image's owner and admins see.
const OWNER_PROPERTIES: [&str; 2] = [LAST_IMPORT_ERROR, "os_glance_data_error"];

/// Returns the roles by which property protections judge a client.
pub(super) fn effective_roles(user: &Context) -> Roles {
    Arc::new(
        user.roles
            .iter()
            .chain(&user.service_roles)
            .cloned()
            .collect(),
    )
}

/// Returns the record that `user` would get from the upstream, if it follows from one of `grants`. `latest` is the
/// newest record of any client, and `target` describes it.
pub(super) fn derive_image_record_for_user(
    policy: &Policy,
    user: &Context,
    target: &Target<'_>,
    latest: &Record,
    grants: &[Grant],
) -> Option<Bytes> {
    let mut views = Vec::new();
    for grant in grants {
        let record: Record = serde_json::from_slice(&grant.record).ok()?;
        if record.get("updated_at") == latest.get("updated_at") {
            views.push((grant, record));
        }
    }

    // Different views of one image show that the upstream has protections.
    let views_agree = views.iter().all(|(_, record)| {
        protectable_property_names(record).eq(protectable_property_names(latest))
    });
    let own_roles = effective_roles(user);
    views.sort_by_key(|(grant, _)| grant.roles.as_deref() != Some(&*own_roles));

    let sees_locations = policy.allows("get_image_location", user, target);
    let is_owner =
        user.is_admin || (target.owner.is_some() && target.owner == user.project_id.as_deref());
    let hides_here = policy.rules().hides_properties();
    // An upstream that does not tell, such as Glance, may hide properties unless the edge's own file rules that out.
    let hides_by_default = hides_here || !policy.has_protections();

    views.into_iter().find_map(|(grant, mut record)| {
        let roles = grant.roles.as_deref();
        let hides_upstream = !views_agree || grant.hides_properties.unwrap_or(hides_by_default);
        record.retain(|key, _| match key.as_str() {
            "direct_url" => sees_locations,
            key if OWNER_PROPERTIES.contains(&key) => is_owner,
            key => {
                !hides_upstream
                    || !is_protectable_property(key)
                    || policy.may(Action::Read, key, user)
            }
        });
        if !sees_locations && let Some(Value::Array(locations)) = record.get_mut("locations") {
            locations.clear();
        }

        let lacks_locations =
            sees_locations && record.contains_key("locations") && !has_locations(&record);
        let is_whole = roles.is_some_and(|roles| roles.is_superset(&own_roles))
            || !(hides_upstream || lacks_locations);
        let may_have_secrets = has_locations(&record) || (hides_upstream && !hides_here);
        let is_allowed =
            !may_have_secrets || roles.is_some_and(|roles| roles.is_subset(&own_roles));
        (is_whole && is_allowed).then(|| Bytes::from(Value::Object(record).to_string()))
    })
}

fn has_locations(record: &Record) -> bool {
    record.contains_key("direct_url")
        || record.get("locations").is_some_and(|all| !all[0].is_null())
}

fn protectable_property_names(record: &Record) -> impl Iterator<Item = &str> {
    record
        .keys()
        .map(String::as_str)
        .filter(|key| is_protectable_property(key))
}

/// Returns true for a property that protections can hide.
fn is_protectable_property(key: &str) -> bool {
    !(BASE_FIELDS.split(' ').any(|field| field == key) || key.starts_with("os_glance"))
}
