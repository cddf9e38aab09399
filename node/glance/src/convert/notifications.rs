//! Converts the driver and the transport URL of Glance's notifications. The other options have rows in `table.rs`.

use super::{
    draft::{Draft, format_group_and_option},
    ini::DEFAULT,
    options::Options,
    table::RABBIT,
};

const GROUP: &str = "oslo_messaging_notifications";
const URL: &str = "transport_url";

/// Sets the broker if Glance sends notifications to one. Must run before the single options are converted, because the
/// query of the transport URL overrides those of `[oslo_messaging_rabbit]`.
pub(super) fn convert_notifications(options: &mut Options, draft: &mut Draft) {
    let driver = choose_notification_driver(options, draft);
    let mut urls = [GROUP, DEFAULT].into_iter().filter_map(|group| {
        Some((
            format_group_and_option(group, URL),
            options.get_non_empty(group, URL)?,
        ))
    });
    let used = driver.and_then(|_| urls.next());
    for (source, _) in urls {
        draft.report_dropped_option(source, "Glance sends no notifications to this broker");
    }
    let Some(driver) = driver else {
        return;
    };
    let driver_label = format_group_and_option(GROUP, "driver");
    let Some((source, url)) = used else {
        let why = "no transport_url names a broker; set notifications.amqp.transport_url";
        return draft.report_lost_option(driver_label, why);
    };
    let (url, query) = url.split_once('?').unwrap_or((url.as_str(), ""));
    // A '?' before the '@' is part of a password, which must not be reported as the name of an option.
    if !query.contains('@') {
        apply_transport_url_query(query, options);
    }
    draft.set("notifications.amqp.transport_url", url, &source);
    draft.set("notifications.amqp.driver", driver, &driver_label);
    if options.is_true(RABBIT, "ssl") && options.get_non_empty(RABBIT, "ssl_ca_file").is_none() {
        let source = format_group_and_option(RABBIT, "ssl");
        draft.set("notifications.amqp.insecure", true, &source);
        let why = "without ssl_ca_file the broker's certificate is not verified, as in Glance";
        draft.report_note(source, why);
    }
}

/// Returns the driver that publishes to a broker, and reports the drivers that have no equivalent.
fn choose_notification_driver(options: &Options, draft: &mut Draft) -> Option<&'static str> {
    let drivers = options.values(GROUP, "driver");
    let chosen = ["messagingv2", "messaging"]
        .into_iter()
        .find(|name| drivers.iter().any(|driver| driver.trim() == *name));
    let is_lost = |driver: &str| !matches!(driver, "" | "noop") && Some(driver) != chosen;
    if drivers.iter().any(|driver| is_lost(driver.trim())) {
        let why = "only one driver is supported, either messagingv2 or messaging";
        draft.report_lost_option(format_group_and_option(GROUP, "driver"), why);
    }
    chosen
}

/// Sets the options that the query of a transport URL names.
fn apply_transport_url_query(query: &str, options: &mut Options) {
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        if !value.is_empty() {
            options.set_literal(RABBIT, &name, vec![value.into_owned()]);
        }
    }
}
