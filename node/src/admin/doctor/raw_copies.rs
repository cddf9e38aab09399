//! Tells `glimpse doctor clones` why Nova and Cinder do not clone a qcow2 image through the raw view.

use glimpse_derived::raw_view::{
    self, convert,
    copies::{self, RawCopy},
    eligibility::{self, Examination},
};
use glimpse_model::image::Image;
use glimpse_registry::{Result, View};
use glimpse_workers::Finding;

use crate::app::App;

const SET_THE_ENDPOINT: &str = "add /raw to the Image API's URL in `glance_api_servers` of cinder-volume and in \
                                `[glance] endpoint_override` of nova-compute; see docs/ceph.md";
const UPLOAD_AGAIN: &str =
    "convert it with `qemu-img convert -O raw`, and upload the result as a new image";
const KEEP_AS_QCOW2: &str =
    "keep it in qcow2 format, unless you can give its disk an ordinary partition table";
const WAIT_FOR_THE_REVISION: &str = "upgrade all nodes. The image is then examined again when it is next used under /raw, \
                                     after a pause of 15 minutes; see docs/reference/raw-view.md";
const WAIT_FOR_THE_COPY: &str = "the next clone makes it if Ceph has room; the log of the node that was asked shows any failure";

/// Returns a finding unless the image, whose record the raw view accepts, has a raw copy that is in use.
pub(super) fn diagnose_image(app: &App, view: &View, image: &Image) -> Result<Option<Finding>> {
    let finding = |reason: &str, remedy: &str| {
        let problem = format!("is downloaded instead of cloned: {reason}");
        Some(Finding::for_image(image.id, problem, remedy))
    };

    let obstacle = match eligibility::known_examination(view, image)? {
        Some(Examination::Refused(reason)) if eligibility::awaits_revision(view, image)? => {
            return Ok(finding(&reason, WAIT_FOR_THE_REVISION));
        }
        Some(Examination::Refused(reason)) => Some(reason),
        Some(Examination::Eligible(facts)) => convert::obstacle_to_copy(image, &facts),
        None => None,
    };
    if let Some(reason) = obstacle {
        let is_unfit = eligibility::is_unfit_as_raw(view, image)?;
        let remedy = if is_unfit {
            KEEP_AS_QCOW2
        } else {
            UPLOAD_AGAIN
        };
        return Ok(finding(&reason, remedy));
    }

    if !raw_view::is_in_use(view, app.registry.shared_clock())? {
        let reason = "its disk_format is not raw, and no service uses the raw view";
        return Ok(finding(reason, SET_THE_ENDPOINT));
    }
    if !copies::copies_of(view, image)?
        .iter()
        .any(RawCopy::is_ready)
    {
        return Ok(finding("it has no raw copy yet", WAIT_FOR_THE_COPY));
    }
    Ok(None)
}
