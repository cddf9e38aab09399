# shellcheck shell=sh
# Restarts glimpse-mount.service if it is running, without unmounting the view. The packages run this once the edge's
# configuration, which the mount reads too, has passed check-unit.sh.
#
# A mount of release 0.3.0 ignores the signal for a restart. systemd would follow that with SIGTERM, and the view would be
# gone for seconds. With this drop-in it just gives up waiting, and the new mount replaces the view at once.
set -eu
unit=glimpse-mount.service
drop_in=/run/systemd/system/$unit.d/restart.conf

systemctl --quiet is-active "$unit" || exit 0
mkdir -p "${drop_in%/*}"
trap 'rm -f "$drop_in"; systemctl daemon-reload' EXIT
printf '[Service]\nKillSignal=SIGURG\nTimeoutStopSec=1s\n' >"$drop_in"
systemctl daemon-reload
systemctl try-restart "$unit"
