//! Runs `qemu-img` on disk images, treating the input as hostile.
//!
//! `qemu-img` is always given the source format, so it never guesses. It runs with limits on CPU time, memory and file
//! size, in a given directory and without the inherited environment. It is killed on timeout or when the caller drops
//! the future. The output of `qemu-img info` is checked before conversion: the image must not refer to other files.

use std::{os::unix::process::ExitStatusExt as _, path::Path, process::Stdio, time::Duration};

use anyhow::{Context as _, anyhow, bail};
use serde_json::Value;
use tokio::{io::AsyncReadExt, process::Command};

/// CPU time limit for `qemu-img info`.
const INFO_CPU_TIME: Duration = Duration::from_secs(2);
/// Memory limit for `qemu-img info`.
const INFO_MEMORY_BYTES: u64 = 1 << 30;
/// Maximum number of bytes read from the standard output of `qemu-img`.
const MAX_STDOUT_BYTES: u64 = 256 << 10;
/// Allowance in bytes for the headers and tables of the output file, on top of the virtual disk size.
const OVERHEAD: u64 = 64 << 20;
/// Shell script that sets the resource limits and then executes the program.
const ULIMIT_SCRIPT: &str = "ulimit -v \"$1\" && ulimit -t \"$2\" && ulimit -f \"$3\" && ulimit -c 0 && \
                       shift 3 && exec \"$@\"";
/// Size in bytes of the unit that `ulimit -f` uses in a POSIX shell.
const ULIMIT_BLOCK_BYTES: u64 = 512;
const SIGKILL: i32 = 9;

/// The `qemu-img` program and its limits.
#[derive(Debug, Clone, Copy)]
pub struct QemuImg<'a> {
    /// The name or path of the program.
    pub program: &'a str,
    /// CPU time limit for one conversion.
    pub cpu_time: Duration,
    /// Address space limit for one conversion, in bytes.
    pub memory: u64,
    /// Timeout for one run.
    pub timeout: Duration,
    /// The working directory, which also takes temporary files.
    pub folder: &'a Path,
}

/// An image that is in its declared format and refers to no other file. Only such an image can be converted.
#[derive(Debug)]
pub struct InspectedImage {
    input: String,
    format: String,
    /// The size of the virtual disk in bytes.
    pub virtual_size: u64,
}

impl InspectedImage {
    /// Returns the maximum length in bytes of the converted file.
    pub fn max_output(&self) -> u64 {
        let size = self.virtual_size;
        size.saturating_add(size / 8).saturating_add(OVERHEAD)
    }
}

impl QemuImg<'_> {
    /// Checks `file`, whose declared disk format is `format`.
    pub async fn inspect(
        &self,
        file: &Path,
        format: &str,
        vmdk_allowed: &[String],
    ) -> Result<InspectedImage, String> {
        let limited = Self {
            memory: INFO_MEMORY_BYTES,
            cpu_time: INFO_CPU_TIME,
            ..*self
        };
        let input = format!("file:{}", file.display());
        let format = qemu_format_name(format);
        let args = ["info", "--output=json", "-f", format, &input];
        let json = run_qemu_img(&limited, &args, 0).await;
        let json = json.map_err(|error| error.to_string())?;
        let info: Value =
            serde_json::from_slice(&json).map_err(|_| "The image cannot be inspected.")?;
        Ok(InspectedImage {
            virtual_size: validate_qemu_img_info(&info, format, vmdk_allowed)
                .map_err(|error| error.to_string())?,
            input,
            format: format.to_owned(),
        })
    }

    /// Returns an upper bound in bytes for the disk space of the image as a sparse raw file.
    pub async fn measure(&self, image: &InspectedImage) -> Result<u64, String> {
        // For a raw target, qemu-img reports the virtual size. For qcow2, it counts only allocated data.
        let args = [
            "measure",
            "--output=json",
            "-f",
            &image.format,
            "-O",
            "qcow2",
            &image.input,
        ];
        let json = run_qemu_img(self, &args, 0).await;
        let json = json.map_err(|error| error.to_string())?;
        let sizes: Value = serde_json::from_slice(&json).unwrap_or_default();
        let required = sizes["required"].as_u64();
        required.ok_or_else(|| "The image cannot be inspected.".to_owned())
    }

    /// Writes the image to the file `output` in the format `target`.
    pub async fn convert(
        &self,
        image: &InspectedImage,
        target: &str,
        output: &Path,
    ) -> Result<(), String> {
        let output = format!("file:{}", output.display());
        let args = [
            "convert",
            "-f",
            &image.format,
            "-O",
            target,
            &image.input,
            &output,
        ];
        let converted = run_qemu_img(self, &args, image.max_output()).await;
        converted.map(drop).map_err(|error| error.to_string())
    }
}

/// Returns QEMU's name for a disk format. `-f` needs this name so that the format is never inferred from the data.
fn qemu_format_name(format: &str) -> &str {
    match format {
        "vhd" => "vpc",
        other => other,
    }
}

/// Validates the output of `qemu-img info` and returns the virtual size in bytes. Fails if the image refers to another
/// file, is not in the declared format, or has a VMDK type that is not allowed.
fn validate_qemu_img_info(
    info: &Value,
    source: &str,
    vmdk_allowed: &[String],
) -> anyhow::Result<u64> {
    if info.get("format").and_then(Value::as_str) != Some(source) {
        bail!("The image is not in the declared format.");
    }
    for key in ["backing-filename", "full-backing-filename"] {
        if info.get(key).is_some() {
            bail!("Images with a backing file are not converted.");
        }
    }
    let specific = info.pointer("/format-specific/data");
    let detail = |key| specific.and_then(|data| data.get(key));
    if detail("data-file").is_some_and(|file| !file.is_null()) {
        bail!("Images with an external data file are not converted.");
    }
    if source == "vmdk" {
        let kind = detail("create-type").and_then(Value::as_str).unwrap_or("");
        if !vmdk_allowed.iter().any(|allowed| allowed == kind) {
            bail!("VMDK images of this type are not converted.");
        }
    }
    let size = info.get("virtual-size").and_then(Value::as_u64);
    size.context("The image cannot be inspected.")
}

/// Runs `qemu-img` under the given resource limits and returns its standard output.
async fn run_qemu_img(
    qemu: &QemuImg<'_>,
    args: &[&str],
    max_file_bytes: u64,
) -> anyhow::Result<Vec<u8>> {
    let mut command = Command::new("/bin/sh");
    command
        .args(["-c", ULIMIT_SCRIPT, "sh"])
        .arg((qemu.memory / 1024).to_string())
        .arg(qemu.cpu_time.as_secs().max(1).to_string())
        .arg(max_file_bytes.div_ceil(ULIMIT_BLOCK_BYTES).to_string())
        .arg(qemu.program)
        .args(args)
        .current_dir(qemu.folder)
        .env_clear()
        .env("PATH", "/usr/local/bin:/usr/bin:/bin")
        .env("TMPDIR", qemu.folder)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true);

    let mut child = command
        .spawn()
        .map_err(|error| anyhow!("qemu-img cannot be started: {}", error.kind()))?;
    let stdout = child.stdout.take();
    let work = async {
        let mut output = Vec::new();
        if let Some(stdout) = stdout {
            drop(stdout.take(MAX_STDOUT_BYTES).read_to_end(&mut output).await);
        }
        (child.wait().await, output)
    };
    let Ok((exit_status, output)) = tokio::time::timeout(qemu.timeout, work).await else {
        bail!("The conversion took too long (import.conversion.timeout).");
    };

    match exit_status {
        Ok(status) if status.success() => Ok(output),
        Ok(status) => {
            tracing::warn!(%status, command = args.first(), "qemu-img failed");
            // The kernel enforces the limit on CPU time with SIGKILL.
            if status.signal() == Some(SIGKILL) && args.first() != Some(&"info") {
                bail!(
                    "The conversion was killed, probably for its CPU time (import.conversion.cpu_time)."
                );
            }
            bail!("The image cannot be converted.")
        }
        Err(error) => bail!("cannot wait for qemu-img: {}", error.kind()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn conversion_rejects_images_referring_to_external_files() {
        let allowed = ["streamOptimized".to_owned()];
        let validate = |info: &Value, source| validate_qemu_img_info(info, source, &allowed);
        let good = json!({"format": "qcow2", "virtual-size": 7});
        assert_eq!(validate(&good, "qcow2").unwrap(), 7);
        assert!(validate(&good, "raw").is_err());
        for bad in [
            json!({"format": "qcow2", "virtual-size": 7, "backing-filename": "/etc/passwd"}),
            json!({"format": "qcow2", "virtual-size": 7, "full-backing-filename": "x"}),
            json!({"format": "qcow2", "virtual-size": 7,
                   "format-specific": {"data": {"data-file": "/etc/passwd"}}}),
            json!({"format": "qcow2"}),
        ] {
            assert!(validate(&bad, "qcow2").is_err(), "{bad}");
        }
        let vmdk = |kind: &str| {
            json!({"format": "vmdk", "virtual-size": 7,
                   "format-specific": {"data": {"create-type": kind}}})
        };
        assert_eq!(validate(&vmdk("streamOptimized"), "vmdk").unwrap(), 7);
        assert!(validate(&vmdk("monolithicFlat"), "vmdk").is_err());
    }
}
