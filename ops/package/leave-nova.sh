# shellcheck shell=sh
# Makes Nova independent of the packaged edge, and stops the edge and the mount. Fails, and stops nothing, while an
# instance still needs them. The packages and the Ansible role run this before a removal.
set -eu
config=/etc/glimpse/edge.toml

# Looks for signs of use that do not depend on the configuration.
is_in_use() {
    find /var/lib/nova/instances/_base -lname '../.glimpse/*' 2>/dev/null | grep -q . && return
    [ -d /run/systemd/system ] && systemctl --quiet is-active glimpse-mount.service
}

# Succeeds if Nova downloads its images through an edge on this host.
is_nova_endpoint() {
    port=$(sed -snE '/^\[glance]/,/^\[/s,^endpoint_override *= *https?://(127\.0\.0\.1|localhost):([0-9]+).*,\2,p' \
        /etc/nova/nova.conf /etc/kolla/nova-compute/nova.conf 2>/dev/null | tail -n 1)
    [ -n "$port" ] &&
        systemctl --quiet is-active glimpse-edge.service glimpse-edge-nova.service 2>/dev/null &&
        glimpse check --config "$config" --output json 2>/dev/null | grep -q "\"listen\": \".*:$port\""
}

if is_nova_endpoint; then
    echo "Glimpse is not removed, because Nova uses the edge as its endpoint." \
        "Remove endpoint_override from [glance] in nova.conf, and restart nova-compute." >&2
    exit 1
fi

is_in_use || grep -qs '^[^#]*nova' "$config" || exit 0

code=0
glimpse edge leave --config "$config" || code=$?
# With exit code 2, the configuration is invalid or leads to no directory that an edge has used.
if [ "$code" = 2 ] && ! is_in_use; then
    exit 0
elif [ "$code" != 0 ]; then
    echo "Glimpse is not removed, because Nova's instances may need it. Fix the cause above, and try again." >&2
    exit 1
fi

if [ -d /run/systemd/system ]; then
    systemctl stop glimpse-edge.service glimpse-edge-nova.service glimpse-mount.service
    # A mount that still serves guests outlives its unit, which systemd counts as a failure.
    systemctl reset-failed glimpse-mount.service 2>/dev/null || true
    # Without the edge, the command deletes the edge's files. A later installation should offer images again.
    glimpse edge leave --config "$config" >/dev/null
    glimpse edge leave --config "$config" --undo >/dev/null
fi
