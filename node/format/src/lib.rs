//! The format inspector. It examines image data as it streams past, and determines the disk format and whether the data
//! is safe. Its memory use is bounded, whatever the headers claim.
//!
//! Each format has a detector that watches the stream independently until it knows whether the data is in its format.
//! The detector is then dropped, so the bulk of an image costs nothing to inspect. Several detectors may match. Data
//! that is in two formats at once is rejected, except for a hybrid ISO that can boot as a disk.
//!
//! The safety checks run on every detected format, regardless of the declared one, because this service cannot control
//! how a later reader interprets the data. There are two deliberate differences from Glance: data is rejected as soon
//! as the result is certain, and a file that ends within a format's header is rejected instead of being treated as raw.
//!
//! Data that enters an image must also be as long as its own tables say (`length`), and must not be a web page or a
//! similar mistake (`not_a_disk`). Stored data is not held to that, so that it stays readable. An upload without a
//! declared size must not have lost its start either (`lost_start`).
//!
//! A guest may write anything to a raw disk. [`Inspector::allow_guest_data`] therefore limits the checks of such a disk
//! to those that keep a reader from opening another file.
//!
//! [`qemu_img`] converts images between formats, and [`qcow2`] reads a qcow2 file as a raw disk.

mod capture;
mod compression;
mod gpt;
mod header;
mod iso;
mod length;
mod lost_start;
mod luks;
mod not_a_disk;
pub mod qcow2;
mod qed;
pub mod qemu_img;
mod ranges;
mod raw_download;
mod vdi;
mod vhd;
mod vhdx;
mod vmdk;

pub use compression::{detect_compression, is_plain_disk};
pub use length::LengthCheck;
pub use lost_start::ExpectedDisk;
pub use raw_download::check_raw_download;

use self::{capture::Region, lost_start::StartCheck};

/// The rules for one inspection: the `[image_format]` settings and the formats that the image declares.
#[derive(Debug, Clone)]
pub struct InspectionRules {
    /// The image's declared `disk_format`.
    pub disk_format: String,
    /// The image's declared `container_format`. [`Inspector::new`] inspects only `bare` images.
    pub container_format: String,
    /// The value of `image_format.vmdk_allowed_types`.
    pub vmdk_allowed_types: Vec<String>,
    /// The value of `image_format.require_image_format_match`.
    pub require_match: bool,
    /// The value of `image_format.gpt_safety_checks_nonfatal`.
    pub gpt_nonfatal: Vec<String>,
}

/// The result for data that passed the inspection and may be stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inspection {
    /// The detected format. It is `raw` if no other format matched or the data was not inspected.
    pub format: &'static str,
    /// Size of the virtual disk in bytes, if the detected format records it and matches the declared format. For data
    /// declared as raw, it is the length of the data.
    pub virtual_size: Option<u64>,
}

/// The error for data that must not be stored. The API responds with 415.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FormatError(pub String);

impl FormatError {
    /// Returns the message without its advice to turn off `require_image_format_match`, for an inspection that ignores
    /// that setting.
    pub fn message_without_waivers(&self) -> String {
        let message = self.0.replace(NEW_DATA_WAIVER_HINT, "");
        message.replace(&format!(" ({MATCH_SETTING})"), "")
    }
}

/// The values allowed in `vmdk_allowed_types`. All other VMDK types refer to separate files for their data.
pub const VMDK_TYPES: [&str; 2] = ["streamOptimized", "monolithicSparse"];
/// The values allowed in `gpt_safety_checks_nonfatal`.
pub const GPT_CHECKS: [&str; 1] = [gpt::MBR];
/// The formats that a hypervisor must decode. Data in one of them does not boot as a raw disk.
pub const VIRTUAL_DISK_FORMATS: [&str; 6] = ["qcow2", "qcow", "vhd", "vhdx", "vmdk", "vdi"];

/// The setting that can allow data which does not match its declared format. Error messages name it.
const MATCH_SETTING: &str = "image_format.require_image_format_match";
/// Ends the message of a check that [`Inspector::with_waivers`] turns off.
const NEW_DATA_WAIVER_HINT: &str = "; image_format.require_image_format_match = false together with \
     image_format.gpt_safety_checks_nonfatal = [\"mbr\"] waives this check";
/// The formats that cannot refer to another file. A raw disk may fail their safety checks, and in a container the checks
/// can be waived.
const SELF_CONTAINED: [&str; 2] = ["gpt", "luks"];
/// The format of data that no detector matches.
const RAW: &str = "raw";
/// The formats that can be detected. The other disk formats (ami, aki, ari, ploop) cannot be inspected.
const INSPECTABLE: [&str; 10] = [
    RAW, "qcow2", "qed", "vhd", "vhdx", "vmdk", "vdi", "iso", "gpt", "luks",
];
/// Formats that are layouts inside a raw disk, and so can also appear at the start of a fixed VHD.
const RAW_LAYOUTS: [&str; 3] = ["gpt", "iso", "luks"];
/// The disk formats of kernels and ramdisks. A kernel starts with what looks like a boot sector.
const BOOT_FILES: [&str; 2] = ["aki", "ari"];

/// Returns true if raw data of this length is taken for a guest's whole disk, and not for a file that is mislabeled or
/// has lost its end. `is_saved_disk` says that the image's record shows a snapshot or a volume.
///
/// Cinder leaves no mark in most records. Its volumes are whole GiB, which a file or a cut hardly ever is by chance.
pub fn is_whole_disk(length: u64, is_saved_disk: bool) -> bool {
    let unit = if is_saved_disk { 512 } else { 1 << 30 };
    length > 0 && length.is_multiple_of(unit)
}

/// Returns which of [`VIRTUAL_DISK_FORMATS`] a file is in, judging by its first 512 bytes or more.
pub fn detect_virtual_disk_format(head: &[u8]) -> Option<&'static str> {
    create_format_detectors(&[])
        .into_iter()
        .find_map(|mut detector| {
            let is_match = match detector.update(0, head) {
                Step::NeedMore => detector.finish().is_some(),
                Step::NoMatch => false,
                Step::Match(_) => true,
            };
            let name = detector.name();
            (is_match && VIRTUAL_DISK_FORMATS.contains(&name)).then_some(name)
        })
}

/// Returns a detector for each format that is recognized by its beginning.
fn create_format_detectors(vmdk_types: &[String]) -> Vec<Box<dyn Detector>> {
    vec![
        qcow2::detector::qcow2_detector(),
        qcow2::detector::qcow1_detector(),
        qed::qed_detector(),
        vhd::vhd_detector(),
        vhdx::vhdx_detector(),
        vmdk::vmdk_detector(vmdk_types),
        vdi::vdi_detector(),
        iso::iso_detector(),
        gpt::boot_sector_detector(),
        luks::luks_detector(),
    ]
}

/// Returns the end of an error message, which names the settings that waive a check of `format`, if there are any.
fn safety_check_waiver_hint(format: &str, is_waivable: bool) -> &'static str {
    match format {
        "gpt" => "; image_format.gpt_safety_checks_nonfatal can waive this check",
        _ if is_waivable => NEW_DATA_WAIVER_HINT,
        _ => "",
    }
}

/// A streaming detector for one format.
trait Detector: Send {
    /// Returns the format's name as used in `disk_format`.
    fn name(&self) -> &'static str;
    /// Examines the next piece of the stream, which starts at offset `at`. It is called again only if it returned
    /// [`Step::NeedMore`].
    fn update(&mut self, at: u64, piece: &[u8]) -> Step;
    /// Called if the stream ends while the detector still needs more data. Returns the result if the data is in this
    /// format.
    fn finish(&mut self) -> Option<Detection>;
    /// Returns the number of bytes that the detector has buffered.
    fn buffered_bytes(&self) -> usize;
    /// Returns the offset of the next byte that the detector needs, given that the stream is at `position`. A detector
    /// that needs only a header and a footer returns `None`, because those are always read (`ranges`).
    fn next_offset(&self, _position: u64) -> Option<u64> {
        None
    }
}

/// A detector's conclusion about the stream so far.
enum Step {
    /// The detector needs more data.
    NeedMore,
    /// The data is not in this format.
    NoMatch,
    /// The data is in this format, and the detector has seen everything it needs.
    Match(Detection),
}

/// What a detector found in data that is in its format.
#[derive(Debug)]
struct Detection {
    size: VirtualSize,
    violation: Option<Violation>,
}

/// The size of the virtual disk.
#[derive(Debug, Clone, Copy)]
enum VirtualSize {
    Unknown,
    Bytes(u64),
    /// The virtual size is the length of the stream minus this many header bytes.
    StreamMinus(u64),
}

/// A failed safety check.
#[derive(Debug)]
struct Violation {
    check: &'static str,
    reason: &'static str,
    /// True if the data is certain to refer to no other file, although it failed this check.
    is_harmless: bool,
}

impl Violation {
    const fn new(check: &'static str, reason: &'static str) -> Self {
        Self {
            check,
            reason,
            is_harmless: false,
        }
    }

    const fn harmless_if(mut self, is_harmless: bool) -> Self {
        self.is_harmless = is_harmless;
        self
    }
}

impl Detection {
    const fn new(size: VirtualSize, violation: Option<Violation>) -> Self {
        Self { size, violation }
    }

    const fn from_size(bytes: u64) -> Self {
        Self::new(VirtualSize::Bytes(bytes), None)
    }

    const fn from_stream_size(overhead: u64) -> Self {
        Self::new(VirtualSize::StreamMinus(overhead), None)
    }

    const fn unknown_size() -> Self {
        Self::new(VirtualSize::Unknown, None)
    }

    const fn rejected(violation: Violation) -> Self {
        Self::new(VirtualSize::Unknown, Some(violation))
    }

    /// Returns the result for a stream that ends before the format's structures do.
    const fn truncated() -> Self {
        Self::rejected(Violation::new("complete", "it is truncated"))
    }

    fn with_safety_check_result(mut self, check: Result<(), Violation>) -> Self {
        self.violation = check.err();
        self
    }
}

/// Inspects one stream.
pub struct Inspector {
    rules: InspectionRules,
    /// Number of bytes seen so far.
    position: u64,
    /// The detectors that have not decided yet.
    undecided: Vec<Box<dyn Detector>>,
    detections: Vec<(&'static str, Detection)>,
    rejection: Option<FormatError>,
    /// Present only for new data.
    length: Option<LengthCheck>,
    /// The first bytes of the stream. Present only for new data.
    head: Option<Region>,
    /// Present only for an upload without a declared size.
    start: Option<StartCheck>,
    allows_empty: bool,
    has_waivers: bool,
    allows_guest_data: bool,
    /// True if the image's record shows a snapshot or a volume.
    is_saved_disk: bool,
    has_ended: bool,
}

impl Inspector {
    /// Creates an inspector that applies `rules`.
    pub fn new(rules: InspectionRules) -> Self {
        let mut inspector = Self::for_any_container(rules);
        if inspector.rules.container_format != "bare" {
            inspector.undecided.clear();
        }
        inspector
    }

    /// Creates an inspector for data that enters an image. Unlike [`Self::new`], it applies the safety checks in every
    /// container format, and rejects data that is truncated, plainly no disk, or empty in a format that cannot be.
    pub fn for_new_data(mut rules: InspectionRules) -> Self {
        if !matches!(&*rules.container_format, "bare" | "ovf") {
            // Kernels, file systems and compressed data can look like a broken partition table.
            rules.gpt_nonfatal = GPT_CHECKS.map(str::to_owned).to_vec();
        }
        let has_header = rules.disk_format != RAW && INSPECTABLE.contains(&&*rules.disk_format);
        let mut inspector = Self::for_any_container(rules);
        inspector.length = Some(LengthCheck::default());
        inspector.head = Some(Region::new(0, not_a_disk::HEAD_BYTES));
        inspector.allows_empty = !(inspector.rules.require_match && has_header);
        inspector
    }

    /// Accepts empty data in any declared format.
    pub fn allow_empty(mut self) -> Self {
        self.allows_empty = true;
        self
    }

    /// Rejects data that has lost its start. If it `will_be_imported`, the data may be a compressed file, whose size
    /// says nothing about the disk in it.
    pub fn require_start(mut self, expected: ExpectedDisk, will_be_imported: bool) -> Self {
        self.start = Some(StartCheck::new(expected, will_be_imported));
        self
    }

    /// Accepts data that is truncated or plainly no disk, and any LUKS header or partition table in a container. A disk
    /// that could refer to another file is still rejected.
    pub fn with_waivers(mut self) -> Self {
        self.length = None;
        self.has_waivers = true;
        self
    }

    /// Accepts what a guest may have written, if the data is declared as raw. Any partition table and any LUKS header
    /// pass. If [`is_whole_disk`] holds, the data may also look truncated or be in several formats. A disk that could
    /// refer to another file is still rejected.
    pub fn allow_guest_data(mut self, is_saved_disk: bool) -> Self {
        self.allows_guest_data = self.rules.disk_format == RAW;
        self.is_saved_disk = is_saved_disk;
        self
    }

    fn for_any_container(mut rules: InspectionRules) -> Self {
        // The disk format of a container describes what is inside it.
        rules.require_match &= rules.container_format == "bare";
        let mut undecided = create_format_detectors(&rules.vmdk_allowed_types);
        if rules.disk_format == "vhd" {
            undecided.push(vhd::fixed_vhd_detector());
        }
        Self {
            rules,
            position: 0,
            undecided,
            detections: Vec::new(),
            rejection: None,
            length: None,
            head: None,
            start: None,
            allows_empty: true,
            has_waivers: false,
            allows_guest_data: false,
            is_saved_disk: false,
            has_ended: false,
        }
    }

    /// Creates an inspector that examines nothing and rejects nothing, for data that is validated elsewhere.
    pub fn idle() -> Self {
        Self::new(InspectionRules {
            disk_format: String::new(),
            container_format: String::new(),
            vmdk_allowed_types: Vec::new(),
            require_match: false,
            gpt_nonfatal: Vec::new(),
        })
    }

    /// Feeds the next bytes of the stream. Fails as soon as rejection is certain, and then fails on every later call.
    /// Once all detectors have decided, a call costs almost nothing.
    pub fn update(&mut self, data: &[u8]) -> Result<(), FormatError> {
        let at = self.position;
        self.position = at.saturating_add(data.len() as u64);
        if let Some(refused) = &self.rejection {
            return Err(refused.clone());
        }
        if let Some(length) = &mut self.length {
            length.update(at, data);
        }
        if let Some(head) = &mut self.head {
            head.capture(at, data);
        }
        if let Some(start) = &mut self.start {
            start.update(at, data);
        }
        if self.undecided.is_empty() {
            return Ok(());
        }
        let before = self.undecided.len();
        let found = &mut self.detections;
        self.undecided
            .retain_mut(|format| match format.update(at, data) {
                Step::NeedMore => true,
                Step::NoMatch => false,
                Step::Match(what) => {
                    found.push((format.name(), what));
                    false
                }
            });
        if self.undecided.len() == before {
            Ok(())
        } else {
            self.validate()
        }
    }

    /// Ends the stream and returns the final result.
    pub fn finish(mut self) -> Result<Inspection, FormatError> {
        if let Some(refused) = self.rejection {
            return Err(refused);
        }
        if let Some(start) = &self.start {
            start.finish(self.position)?;
        }
        if self.position == 0 {
            if self.allows_empty {
                return Ok(self.build_result());
            }
            return Err(FormatError(format!(
                "Image disk_format {} does not match stream data, which is empty ({MATCH_SETTING})",
                self.rules.disk_format
            )));
        }

        self.has_ended = true;
        for mut format in std::mem::take(&mut self.undecided) {
            if let Some(what) = format.finish() {
                self.detections.push((format.name(), what));
            }
        }
        if self.detections.is_empty() {
            self.detections.push((RAW, Detection::from_stream_size(0)));
        }

        if let Some(length) = &self.length
            && !self.may_be_whole_disk()
        {
            let head = self.head.as_ref().map(Region::data).unwrap_or_default();
            if let Some(mistake) = not_a_disk::describe_mistake(head) {
                return Err(FormatError(format!(
                    "Image data is not a disk, but {mistake}{NEW_DATA_WAIVER_HINT}"
                )));
            }

            let is_partitioned =
                matches!(&*self.detections, [("gpt", found)] if found.violation.is_none());
            length.finish(
                self.position,
                is_partitioned && !self.waives_check(gpt::MBR),
            )?;
        }
        if let Some(refused) = self.find_safety_violation() {
            return Err(refused);
        }

        // A partition table or an ISO at the start of a fixed VHD is the disk's content, not a second format.
        let mut detections = self.detections.iter_mut();
        if let Some((name, _)) = detections.find(|(name, _)| *name == vhd::FIXED_NAME) {
            *name = "vhd";
            self.detections
                .retain(|(name, _)| !RAW_LAYOUTS.contains(name));
        }

        self.validate()?;
        Ok(self.build_result())
    }

    /// Returns the number of bytes that the detectors have buffered, which is bounded for any stream.
    pub fn held(&self) -> usize {
        self.undecided
            .iter()
            .map(|format| format.buffered_bytes())
            .sum()
    }

    /// Fails if the data seen so far must be rejected. Later data never reverses such a rejection.
    fn validate(&mut self) -> Result<(), FormatError> {
        let refused = self
            .find_safety_violation()
            .or_else(|| self.find_format_mismatch());
        self.rejection.clone_from(&refused);
        refused.map_or(Ok(()), Err)
    }

    /// Returns the error for the first failed safety check that is not tolerated.
    fn find_safety_violation(&self) -> Option<FormatError> {
        let boot_sector_of_iso = self.is_bootable_iso() || self.may_become_bootable_iso();
        self.detections.iter().find_map(|(name, found)| {
            let violation = found.violation.as_ref()?;
            let is_waivable =
                self.rules.container_format != "bare" && SELF_CONTAINED.contains(name);
            let tolerated = (is_waivable && self.has_waivers)
                || (self.allows_guest_data && SELF_CONTAINED.contains(name))
                || (violation.is_harmless && self.may_be_whole_disk())
                || (*name == "gpt" && (boot_sector_of_iso || self.waives_check(violation.check)));
            (!tolerated).then(|| {
                let Violation { check, reason, .. } = violation;
                let setting = safety_check_waiver_hint(name, is_waivable);
                FormatError(format!(
                    "Image failed safety checks: as {name}, {reason} ({check}){setting}"
                ))
            })
        })
    }

    /// Returns true if the data is a guest's whole disk, or can still turn out to be one because its length is unknown.
    fn may_be_whole_disk(&self) -> bool {
        self.allows_guest_data
            && (!self.has_ended || is_whole_disk(self.position, self.is_saved_disk))
    }

    /// Returns true if the partition table may fail `check`.
    fn waives_check(&self, check: &str) -> bool {
        let mut nonfatal = self.rules.gpt_nonfatal.iter();
        BOOT_FILES.contains(&&*self.rules.disk_format)
            || nonfatal.any(|name| name.eq_ignore_ascii_case(check))
    }

    /// Returns an error if the data is certain not to match the declared format.
    fn find_format_mismatch(&self) -> Option<FormatError> {
        if !self.rules.require_match || self.may_be_whole_disk() {
            return None;
        }
        let may_mix_layouts = self.allows_guest_data || self.is_undecided(vhd::FIXED_NAME);
        let mut detected = self.detections.iter().map(|(name, _)| name);
        if may_mix_layouts && detected.all(|name| RAW_LAYOUTS.contains(name)) {
            return None;
        }

        let declared = &*self.rules.disk_format;
        let refuse = |what: &str| self.mismatch_error(what);
        match &*self.detections {
            // Nothing is detected yet, which happens only before the end of the stream. Reject if the declared format
            // has been ruled out.
            [] => {
                let inspectable = declared != RAW && INSPECTABLE.contains(&declared);
                (inspectable && !self.is_undecided(declared)).then(|| refuse("of another format"))
            }
            [(found, _)] => {
                let accepted = *found == declared
                    || declared == RAW
                    || *found == RAW && !INSPECTABLE.contains(&declared)
                    || *found == "gpt" && BOOT_FILES.contains(&declared)
                    || declared == "iso" && self.may_become_bootable_iso();
                (!accepted).then(|| refuse(found))
            }
            _ if self.is_bootable_iso() => {
                (!matches!(declared, RAW | "iso")).then(|| refuse("iso"))
            }
            several => {
                let names: Vec<_> = several.iter().map(|(name, _)| *name).collect();
                Some(FormatError(format!(
                    "Multiple formats detected: {} ({MATCH_SETTING})",
                    names.join(",")
                )))
            }
        }
    }

    /// Returns the error for data that is `what` instead of the declared format.
    fn mismatch_error(&self, what: &str) -> FormatError {
        let declared = &self.rules.disk_format;
        let head = self.head.as_ref().map(Region::data).unwrap_or_default();
        // The setting is no remedy here, because it would let in a file that cannot boot.
        let detail = match detect_compression(head) {
            Some(name) => format!(
                "in the compression or archive format {name}; unpack the file, and upload the disk that it contains"
            ),
            None => format!("{what} ({MATCH_SETTING})"),
        };
        FormatError(format!(
            "Image disk_format {declared} does not match stream data {detail}"
        ))
    }

    /// Returns true if exactly an ISO and a partition table were detected.
    fn is_bootable_iso(&self) -> bool {
        match &*self.detections {
            [(a, _), (b, _)] => matches!((*a, *b), ("iso", "gpt") | ("gpt", "iso")),
            _ => false,
        }
    }

    /// Returns true if the data could still turn out to be a hybrid ISO: so far only a partition table was detected,
    /// and the ISO detector has not decided yet.
    fn may_become_bootable_iso(&self) -> bool {
        matches!(&*self.detections, [("gpt", _)]) && self.is_undecided("iso")
    }

    fn is_undecided(&self, name: &str) -> bool {
        self.undecided.iter().any(|format| format.name() == name)
    }

    /// Returns false if the disk may be inside an archive or a compressed file, so that its size is unknown.
    fn is_stream_the_disk(&self, detected: &str) -> bool {
        let container = &*self.rules.container_format;
        container == "bare"
            || self.head.as_ref().is_some_and(|head| {
                detect_compression(head.data()).is_none()
                    && (detected != RAW || is_plain_disk(RAW, container))
            })
    }

    /// Builds the result for a stream that has ended without being rejected.
    fn build_result(&self) -> Inspection {
        let declared = &*self.rules.disk_format;
        let main = if self.is_bootable_iso() {
            self.detections.iter().find(|(name, _)| *name == "iso")
        } else {
            self.detections.first()
        };
        let (format, size) = main.map_or((RAW, VirtualSize::Unknown), |(name, found)| {
            (*name, found.size)
        });
        let size = match declared {
            _ if !self.is_stream_the_disk(format) => VirtualSize::Unknown,
            RAW => VirtualSize::StreamMinus(0),
            _ if declared == format => size,
            _ => VirtualSize::Unknown,
        };
        let virtual_size = match size {
            VirtualSize::Unknown => None,
            VirtualSize::Bytes(bytes) => Some(bytes),
            VirtualSize::StreamMinus(bytes) => self.position.checked_sub(bytes),
        };
        Inspection {
            format,
            // Drop a size above `i64::MAX`, because Glance's database and its clients hold it in a signed integer.
            virtual_size: virtual_size.filter(|bytes| i64::try_from(*bytes).is_ok()),
        }
    }
}

#[cfg(test)]
mod tests;
