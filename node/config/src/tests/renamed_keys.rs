//! Tests that the old name of a renamed key works wherever the new one does.

use std::collections::BTreeSet;

use toml::Table;

use super::{assert_rejected, load_config, load_with_variables, reference::defaults_of};
use crate::{Config, changed_keys, is_live, renamed::renamed_keys, serialize_with_old_names};

/// Returns a valid value that is not the key's default, as TOML and as the text of a variable.
fn non_default_value(section: &str, new: &str) -> (String, &'static str) {
    match defaults_of(section)[new].as_str() {
        None => ("7".to_owned(), "7"),
        Some(size) if size.ends_with('B') => ("'7MiB'".to_owned(), "7MiB"),
        Some(_) => ("'7s'".to_owned(), "7s"),
    }
}

fn render_section(section: &str, names: &[&str], value: &str) -> String {
    let mut text = match section {
        "stores" => "[[stores]]\n".to_owned(),
        _ => format!("[{section}]\n"),
    };
    for name in names {
        text += &format!("{name} = {value}\n");
    }
    text
}

fn variable_name(key: &str) -> String {
    format!("GLIMPSE_{}", key.replace('.', "__").to_ascii_uppercase())
}

/// Returns a variable that sets the whole section as an inline table.
fn inline_table_variable(section: &str, names: &[&str], value: &str) -> (String, String) {
    let pairs = Vec::from_iter(names.iter().map(|name| format!("{name} = {value}"))).join(", ");
    let text = match section {
        "stores" => format!("[{{ {pairs} }}]"),
        _ => format!("{{ {pairs} }}"),
    };
    (variable_name(section), text)
}

fn serialize_config(config: &Config) -> Table {
    Table::try_from(config).unwrap()
}

#[test]
fn old_key_names_load_identically() {
    let defaults = load_config("").unwrap();
    for (section, old, new) in renamed_keys() {
        let (value, plain) = non_default_value(section, new);
        let expected = load_config(&render_section(section, &[new], &value)).unwrap();
        let changed = match section {
            "stores" => section.to_owned(),
            _ => format!("{section}.{new}"),
        };
        assert_eq!(changed_keys(&defaults, &expected), [changed]);

        let text = render_section(section, &[old], &value);
        let (whole, table) = inline_table_variable(section, &[old], &value);
        let mut loaded = vec![
            load_config(&text).unwrap(),
            Config::from_table(text.parse().unwrap()).unwrap(),
            load_with_variables("", &[(&whole, &table)]).unwrap(),
        ];
        if section != "stores" {
            let single = variable_name(&format!("{section}.{old}"));
            loaded.push(load_with_variables("", &[(&single, plain)]).unwrap());
        }
        for config in loaded {
            assert_eq!(
                serialize_config(&config),
                serialize_config(&expected),
                "{section}.{old}"
            );
            assert_eq!(config.warnings(), expected.warnings(), "{section}.{old}");
        }
    }
}

#[test]
fn renamed_key_deserializes_under_either_name_not_both() {
    for (section, old, new) in renamed_keys() {
        let (value, _) = non_default_value(section, new);
        let parse =
            |names: &[&str]| toml::from_str::<Config>(&render_section(section, names, &value));
        let (by_old, by_new) = (parse(&[old]).unwrap(), parse(&[new]).unwrap());
        assert_eq!(
            serialize_config(&by_old),
            serialize_config(&by_new),
            "{section}.{old}"
        );
        assert!(parse(&[old, new]).is_err(), "{section}.{old}");
    }
}

#[test]
fn setting_old_and_new_key_name_is_rejected() {
    for (section, old, new) in renamed_keys() {
        let (value, plain) = non_default_value(section, new);
        let key = format!("{}.{new}", section.replace("stores", "stores[0]"));
        let words = format!("is also set under its old name, {old};");
        let text = render_section(section, &[old, new], &value);
        assert_rejected(load_config(&text), &key, &words);
        let problems = Config::from_table(text.parse().unwrap()).unwrap_err();
        assert_eq!(problems[0].key, key);

        let (whole, table) = inline_table_variable(section, &[old, new], &value);
        let loaded = load_with_variables("", &[(&whole, &table)]);
        assert_rejected(loaded, &whole, &format!("{key}: {words}"));
        if section == "stores" {
            continue;
        }
        let mut names = [old, new].map(|name| variable_name(&format!("{section}.{name}")));
        names.sort();
        let [first, second] = names;
        let loaded = load_with_variables("", &[(&first, plain), (&second, plain)]);
        assert_rejected(loaded, &second, &format!("same key as {first}:"));

        let (whole, table) = inline_table_variable(section, &[old], &value);
        let single = variable_name(&key);
        let loaded = load_with_variables("", &[(&whole, &table), (&single, plain)]);
        assert_rejected(loaded, &single, &format!("{old} is the old name of {key}"));
    }
}

#[test]
fn environment_overrides_renamed_key_under_either_name() {
    let names = ["turn_timeout", "queue_timeout"];
    for in_file in names {
        for in_variable in names {
            let name = variable_name(&format!("limits.{in_variable}"));
            let config = load_with_variables(
                &render_section("limits", &[in_file], "'1s'"),
                &[(&name, "7s")],
            )
            .unwrap();
            assert_eq!(config.limits.turn_timeout.as_secs(), 7);
            assert_eq!(config.overrides[0].key, "limits.queue_timeout");
            assert_eq!(config.overrides[0].variable, name);
        }
    }
}

#[test]
fn invalid_value_error_names_used_alias() {
    let text = "[cache]\naccounts = 0";
    let key = "cache.max_image_stats";
    assert_rejected(load_config(text), key, "at least 1 (set as accounts)");
    let loaded = load_with_variables(text, &[("GLIMPSE_CACHE__ACCOUNTS", "0")]);
    assert_rejected(loaded, key, "at least 1 (set by GLIMPSE_CACHE__ACCOUNTS)");
    let section = ("GLIMPSE_CACHE", "{accounts_interval='1m'}");
    let loaded = load_with_variables("", &[section, ("GLIMPSE_CACHE__ACCOUNTS", "0")]);
    assert_rejected(loaded, key, "at least 1 (set by GLIMPSE_CACHE__ACCOUNTS)");
    let loaded = load_config("[[stores]]\nretry_pause = 'soon'");
    assert_rejected(loaded, "stores[0].retry_delay", "(set as retry_pause)");
}

#[test]
fn old_key_name_is_rejected_in_other_sections() {
    assert_rejected(
        load_config("[cache]\nslice = 1"),
        "cache.slice",
        "unknown key",
    );
    let name = "GLIMPSE_API__PATIENCE";
    assert_rejected(
        load_with_variables("", &[(name, "1s")]),
        name,
        "unknown key",
    );
}

#[test]
fn key_aliases_never_collide() {
    let mut seen = BTreeSet::new();
    for (section, old, new) in renamed_keys() {
        assert!(seen.insert((section, old)), "{section}.{old}");
        assert!(seen.insert((section, new)), "{section}.{new}");
        let known = defaults_of(section);
        assert!(known.contains_key(new), "{section}.{new}");
        assert!(!known.contains_key(old), "{section}.{old}");
    }
}

#[test]
fn reloadable_keys_accept_old_names() {
    for name in [
        "turn_timeout",
        "queue_timeout",
        "max_lateness",
        "max_scheduling_delay",
    ] {
        assert!(is_live(&format!("limits.{name}")), "{name}");
    }
    assert!(!is_live("cache.accounts"));
}

#[test]
fn config_json_has_old_and_new_key_names() {
    let json = serialize_with_old_names(&Config::default(), serde_json::value::Serializer).unwrap();
    for (section, old, new) in renamed_keys() {
        let path = section.replace('.', "/").replace("stores", "stores/0");
        let fields = json.pointer(&format!("/{path}")).unwrap();
        assert!(!fields[new].is_null(), "{section}.{new}");
        assert_eq!(fields[old], fields[new], "{section}.{old}");
    }
}
