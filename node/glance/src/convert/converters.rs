//! Converts Glance option values into Glimpse configuration values. Errors never include the value, which may be a
//! secret.

use glimpse_base::values::format_size;
use toml::Value;

use super::types::{self, ValueError};

/// A function that converts a Glance value into a Glimpse value.
pub(super) type ValueConverter = fn(&str) -> Result<Value, ValueError>;

/// Keeps a string unchanged.
pub(super) fn text(value: &str) -> Result<Value, ValueError> {
    Ok(value.into())
}

pub(super) fn integer(value: &str) -> Result<Value, ValueError> {
    parse_integer(value).map(Value::from)
}

fn parse_integer(value: &str) -> Result<i64, ValueError> {
    types::parse_integer(value).ok_or(ValueError::Expected("an integer"))
}

pub(super) fn boolean(value: &str) -> Result<Value, ValueError> {
    let truth = types::boolean(value).map(Value::from);
    truth.ok_or(ValueError::Expected("true or false"))
}

pub(super) fn convert_negated_boolean(value: &str) -> Result<Value, ValueError> {
    Ok((boolean(value)?.as_bool() != Some(true)).into())
}

/// Converts a comma-separated list of strings.
pub(super) fn list(value: &str) -> Result<Value, ValueError> {
    Ok(types::parse_list(value).into())
}

/// Converts a list of strings that Glance requires to be in square brackets.
pub(super) fn convert_bracketed_list(value: &str) -> Result<Value, ValueError> {
    Ok(types::parse_bracketed_list(value)?.into())
}

/// Converts a bracketed list of port numbers.
pub(super) fn convert_port_list(value: &str) -> Result<Value, ValueError> {
    let ports = types::parse_bracketed_list(value)?;
    let ports: Result<Vec<Value>, ValueError> = ports.iter().map(|port| integer(port)).collect();
    ports.map(Value::Array)
}

/// Converts a dictionary into a list of `name=value` strings.
pub(super) fn convert_dict_to_assignments(value: &str) -> Result<Value, ValueError> {
    let pairs = types::parse_dictionary(value)?.into_iter();
    let pairs = pairs.map(|(key, value)| Value::from(format!("{key}={value}")));
    Ok(Value::Array(pairs.collect()))
}

/// Converts a count quota. Any negative number means unlimited and becomes -1.
pub(super) fn convert_count_quota(value: &str) -> Result<Value, ValueError> {
    Ok(parse_integer(value)?.max(-1).into())
}

/// Converts a number of bytes into a size with a unit.
pub(super) fn bytes(value: &str) -> Result<Value, ValueError> {
    let bytes = parse_integer(value)?.try_into();
    let bytes = bytes.map_err(|_| ValueError::Invalid("its value must not be negative"))?;
    Ok(format_size(bytes).into())
}

/// Converts a size in MiB, which Glance calls MB.
pub(super) fn convert_mebibytes_to_size(value: &str) -> Result<Value, ValueError> {
    Ok(format!("{}MiB", parse_integer(value)?).into())
}

/// Converts a size with an optional unit. Glance's units are powers of 1024.
pub(super) fn convert_storage_quota(value: &str) -> Result<Value, ValueError> {
    let value = value.trim();
    let digits = value.trim_end_matches(|c: char| !c.is_ascii_digit());
    let unit = match value[digits.len()..].trim().to_ascii_uppercase().as_str() {
        "" | "B" => "B",
        "KB" => "KiB",
        "MB" => "MiB",
        "GB" => "GiB",
        "TB" => "TiB",
        _ => return Err(ValueError::Invalid("its unit must be B, KB, MB, GB or TB")),
    };
    Ok(format!("{}{unit}", parse_integer(digits)?).into())
}

/// Converts a number of seconds into a duration. Negative numbers become zero.
pub(super) fn seconds(value: &str) -> Result<Value, ValueError> {
    Ok(format!("{}s", parse_integer(value)?.max(0)).into())
}

/// Converts a timeout in seconds, where zero or less means no timeout.
pub(super) fn convert_optional_timeout(value: &str) -> Result<Value, ValueError> {
    match parse_integer(value)? {
        ..=0 => Ok("".into()),
        seconds => Ok(format!("{seconds}s").into()),
    }
}

/// Converts a number of hours into a duration.
pub(super) fn convert_hours_to_duration(value: &str) -> Result<Value, ValueError> {
    Ok(format!("{}h", parse_integer(value)?).into())
}

/// Converts an octal file mode, where 0 means that the umask applies.
pub(super) fn convert_octal_file_mode(value: &str) -> Result<Value, ValueError> {
    let digits = value.trim().trim_start_matches("0o");
    let mode =
        u32::from_str_radix(digits, 8).map_err(|_| ValueError::Expected("an octal file mode"))?;
    match mode {
        0 => Ok("".into()),
        mode => Ok(format!("{mode:04o}").into()),
    }
}

/// Converts a service catalog interface, accepting legacy names such as `publicURL`.
pub(super) fn convert_endpoint_interface(value: &str) -> Result<Value, ValueError> {
    Ok(value.trim().trim_end_matches("URL").into())
}

/// Prefixes an address with `scheme`, unless it already has one.
pub(super) fn add_scheme_if_missing(scheme: &str, address: &str) -> String {
    if address.contains("://") {
        address.to_owned()
    } else {
        format!("{scheme}://{address}")
    }
}

/// Extracts the path from a `file://` URI.
pub(super) fn path_from_file_uri(value: &str) -> Result<Value, ValueError> {
    let path = value.trim().strip_prefix("file://");
    let path = path.ok_or(ValueError::Expected("a file:// URI"))?;
    Ok(path.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glance_option_values_convert_to_glimpse_units() {
        for (convert, value, written) in [
            (convert_storage_quota as ValueConverter, "10 GB", "10GiB"),
            (convert_storage_quota, "7", "7B"),
            (bytes, "1099511627776", "1TiB"),
            (convert_mebibytes_to_size, "5120", "5120MiB"),
            (seconds, " 30", "30s"),
            (seconds, "-1", "0s"),
            (convert_optional_timeout, "0", ""),
            (convert_hours_to_duration, "48", "48h"),
            (convert_octal_file_mode, "0o640", "0640"),
            (convert_octal_file_mode, "0", ""),
            (path_from_file_uri, "file:///tmp/staging/", "/tmp/staging/"),
        ] {
            assert_eq!(convert(value), Ok(written.into()), "{value}");
        }
        assert_eq!(convert_count_quota("-7"), Ok((-1).into()));
        assert_eq!(convert_port_list("[80, 443]"), Ok(vec![80, 443].into()));
        assert_eq!(boolean("On"), Ok(true.into()));
    }

    #[test]
    fn conversion_errors_omit_option_value() {
        for convert in [
            integer as ValueConverter,
            boolean,
            convert_port_list,
            convert_storage_quota,
            convert_octal_file_mode,
            path_from_file_uri,
        ] {
            let message = convert("hunter2").unwrap_err().to_string();
            assert!(!message.contains("hunter2"), "{message}");
        }
    }
}
