//! Enforces property protections on create, PATCH and list filters. `image_view.rs` omits unreadable properties from
//! responses.

use glimpse_auth::{
    Context,
    policy::{Policy, protection::Action},
};
use glimpse_model::{image::Attributes, query::Filter};
use glimpse_protocol::attribute::{self, AttributeError, AttributeKind};

use crate::images::patch::Change;

/// Fails with 403, naming the property, unless the caller may create every custom property of a new image.
pub(crate) fn authorize_new_properties(
    policy: &Policy,
    context: &Context,
    attributes: &Attributes,
) -> Result<(), AttributeError> {
    let mut names = attributes.properties.keys();
    match names.find(|name| !policy.may(Action::Create, name, context)) {
        None => Ok(()),
        Some(name) => Err(AttributeError::Reserved(name.clone())),
    }
}

/// Fails with 403 if `change` concerns a custom property and the caller may not make it. Replacing or removing a
/// property that the caller may not read gives the same 409 as for a missing property.
pub(crate) fn authorize_property_change(
    policy: &Policy,
    context: &Context,
    attributes: &Attributes,
    change: &Change,
) -> Result<(), AttributeError> {
    let name = change.name();
    // Protections apply only to custom properties, never to base attributes.
    if !policy.rules().protects() || attribute::kind(name) != Ok(AttributeKind::Custom) {
        return Ok(());
    }
    let may = |action| policy.may(action, name, context);
    let exists = attributes.properties.contains_key(name);
    let allowed = match change {
        Change::Remove { .. } | Change::Replace { .. } if exists && !may(Action::Read) => {
            return Err(AttributeError::Absent(name.to_owned()));
        }
        // Allow the change here, because `patch::apply_change` reports the missing property later.
        Change::Remove { .. } | Change::Replace { .. } if !exists => true,
        Change::Remove { .. } => may(Action::Delete),
        Change::Replace { .. } => may(Action::Update),
        Change::Add { .. } => policy.may_write(name, exists, context),
        Change::Locations(_) => true,
    };
    if allowed {
        Ok(())
    } else {
        Err(AttributeError::Reserved(name.to_owned()))
    }
}

/// Makes filters on properties that the caller may not read match nothing, so that the results do not reveal their
/// values.
pub(crate) fn mask_unreadable_property_filters(
    policy: &Policy,
    context: &Context,
    filters: &mut [Filter],
) {
    for filter in filters {
        if let Filter::Property(name, _) = filter
            && !policy.may(Action::Read, name, context)
        {
            *filter = Filter::Nothing;
        }
    }
}
