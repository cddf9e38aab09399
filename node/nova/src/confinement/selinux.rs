//! Gives the view and the links to it the SELinux label of read-only images, and asks the kernel whether guests may read
//! them.
//!
//! libvirt gives that label to a backing file, but it neither labels a link nor can it label a file in FUSE. With the
//! label, the stock policies of Debian and Red Hat need no change, not even the boolean `virt_use_fusefs`.

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    path::Path,
};

use glimpse_base::text;
use rustix::fs::{XattrFlags, lsetxattr};

use super::Refusal;
use crate::mount::layout::read_attribute;

const KERNEL_FILES: &str = "/sys/fs/selinux";
const LABEL_ATTRIBUTE: &str = "security.selinux";
const IMAGE_LABEL: &str = "system_u:object_r:virt_content_t:s0";
/// The domains of QEMU and of libvirt's daemon. Each policy has only some of them.
const DOMAINS: [&str; 4] = ["svirt_t", "svirt_tcg_t", "virtd_t", "virtqemud_t"];
/// The classes and permissions that they need in the view.
const ACCESSES: [(&str, &str); 4] = [
    ("dir", "search"),
    ("lnk_file", "read"),
    ("file", "open"),
    ("file", "read"),
];
/// The flag in a decision which says that the domain is permissive.
const PERMISSIVE: u32 = 1;

const REFUSAL: Refusal = Refusal {
    reason: "the SELinux policy does not let QEMU or libvirt read the view",
    remedy: "let `svirt_t` and `virtd_t` read files and links with the label that `ls -dZ` shows for `.glimpse/view`",
};

pub(super) fn is_enforcing() -> bool {
    read_number("enforce").is_ok_and(|value| value == 1)
}

/// Returns the label of read-only images, if the host has a policy that knows it.
pub(crate) fn image_label() -> Option<&'static str> {
    ask_kernel("context", IMAGE_LABEL).ok().map(|_| IMAGE_LABEL)
}

/// Lets QEMU follow a symbolic link. A link otherwise has its directory's label, with which QEMU may not.
pub(crate) fn label_link(link: &Path) -> io::Result<()> {
    let Some(label) = image_label() else {
        return Ok(());
    };
    match lsetxattr(link, LABEL_ATTRIBUTE, label.as_bytes(), XattrFlags::empty()) {
        Err(cause) if is_enforcing() => Err(io::Error::other(format!(
            "cannot give the link the SELinux label {label}: {cause}"
        ))),
        _ => Ok(()),
    }
}

pub(super) fn find_refusal(view: &Path) -> Option<Refusal> {
    if !is_enforcing() {
        return None;
    }
    // All files in the view have the same label.
    let label = read_attribute(view, LABEL_ATTRIBUTE)?;
    let label = label.trim_end_matches('\0');
    let is_refused = DOMAINS.into_iter().any(|domain| {
        // The question fails for a domain that the policy lacks.
        ACCESSES
            .into_iter()
            .any(|access| is_allowed(domain, label, access).is_ok_and(|allowed| !allowed))
    });
    is_refused.then_some(REFUSAL)
}

fn is_allowed(domain: &str, label: &str, (class, permission): (&str, &str)) -> io::Result<bool> {
    let class_number = read_number(&format!("class/{class}/index"))?;
    // Permissions are numbered from 1.
    let number = read_number(&format!("class/{class}/perms/{permission}"))?;
    let bit = 1_u32.unbounded_shl(number.wrapping_sub(1));
    let question = format!("system_u:system_r:{domain}:s0 {label} {class_number} {bit:x}");

    let decision = ask_kernel("access", &question)?;
    let mut fields = decision.split_whitespace();
    let parse = |field: Option<&str>| {
        u32::from_str_radix(field.unwrap_or_default(), 16).map_err(io::Error::other)
    };
    let (allowed, flags) = (parse(fields.next())?, parse(fields.last())?);
    Ok(allowed & bit != 0 || flags & PERMISSIVE != 0)
}

/// Writes a question to one of the kernel's files, and reads the answer from the same descriptor.
fn ask_kernel(file: &str, question: &str) -> io::Result<String> {
    let path = Path::new(KERNEL_FILES).join(file);
    let mut file = File::options().read(true).write(true).open(path)?;
    file.write_all(question.as_bytes())?;
    let mut answer = String::new();
    file.read_to_string(&mut answer)?;
    Ok(answer)
}

fn read_number(file: &str) -> io::Result<u32> {
    let value = text::read(Path::new(KERNEL_FILES).join(file))?;
    value.trim().parse().map_err(io::Error::other)
}
