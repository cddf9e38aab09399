# shellcheck shell=sh
# Installed by the Ansible role glimpse_edge. Copies the options that the edge reads from Kolla's nova.conf, which has
# secrets and which only root can read.
#
# Usage: copy-nova-settings.sh SOURCE COPY [--follow]
set -u
source=$1
copy=$2

options='state_path|instances_path|host|my_ip|force_raw_images|use_cow_images|preallocate_images'
options="$options|images_type|remote_filesystem_transport|rescue_kernel_id|rescue_ramdisk_id|verify_glance_signatures"
options="$options|subdirectory_name|image_cache_subdirectory_name"
options="$options|remove_unused_base_images|remove_unused_original_minimum_age_seconds"

update_copy() {
    settings=$(grep --text -E "^(\[|($options)[[:space:]]*[=:])" "$source") || return
    [ "$settings" = "$(cat "$copy" 2>/dev/null)" ] && return

    printf '%s\n' "$settings" >"$copy.new" || return
    mv "$copy.new" "$copy" || return
    # The edge reads some options only at its start.
    systemctl try-restart --no-block glimpse-edge-nova
}

while true; do
    # Without a copy the edge offers no image, which is safer than following outdated settings.
    update_copy || rm -f "$copy"
    [ "${3-}" = --follow ] || exit 0
    sleep 2
done
