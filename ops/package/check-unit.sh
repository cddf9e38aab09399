# shellcheck shell=sh
# Usage: check-unit.sh UNIT
#
# Fails, and says why, if the installed version rejects the configuration of a running node or edge. The packages and
# the Ansible role run this before they restart the unit, because its process would not start again.
#
# `glimpse check` runs in a temporary copy of the unit and its drop-ins. It thus gets the arguments, user, directory,
# environment and sandbox of the next start.
set -eu
unit=${1:?usage: check-unit.sh UNIT}
unit=${unit%.service}.service

[ -d /run/systemd/system ] || exit 0
case $(systemctl show --value --property=ActiveState "$unit") in
inactive | failed) exit 0 ;;
esac

# After an edit of a drop-in, the restart must use the same settings as the check.
systemctl daemon-reload

copy=check-$$-$unit
file=/run/systemd/system/$copy
report=/run/$copy.log
trap 'rm -f "$file" "$report"; systemctl reset-failed "$copy" 2>/dev/null || true' EXIT
trap 'exit 1' HUP INT TERM

# The first command joins continued lines. systemd ignores a section whose name begins with "X-", so the copy starts
# and stops no other unit. Without a subcommand, Glimpse serves too.
umask 077
systemctl cat "$unit" | sed -E '/^\s*[#;]/d' | sed -E '
    :join; /\\$/ { N; s/\\\n/ /; b join }
    s/^\s*\[(Unit|Install)]/[X-\1]/
    /^\s*ExecStart\s*=/ s,(glimpse"?)(\s+serve\b|\s*$),\1 check,
' >"$file"

# The check needs a time limit, because it reads directories that may hang. When it ends, systemd must not remove what
# the running process uses.
cat >>"$file" <<END

[Service]
Type=oneshot
Restart=no
RemainAfterExit=no
TimeoutStartSec=60s
TimeoutStopSec=5s
ExecCondition=
ExecStartPre=
ExecStartPost=
ExecStop=
ExecStopPost=
PIDFile=
RuntimeDirectory=
RemoveIPC=no
StandardOutput=file:$report
StandardError=inherit
END

# Any other command, such as a wrapper script, would start a second server.
if ! grep -E '^\s*ExecStart\s*=' "$file" | tail -n 1 | grep -Eq 'glimpse"? check'; then
    cat >&2 <<END
$unit is not restarted, because its ExecStart is not "glimpse serve", so its configuration cannot be checked.
The old process keeps running. Run "glimpse check" with the unit's settings, and then finish the upgrade with:
    systemctl restart $unit
END
    exit 1
fi

systemctl start "$copy" 2>/dev/null && exit 0

{
    echo "$unit is not restarted, because \"glimpse check\" of the installed version fails:"
    if [ -s "$report" ]; then
        sed 's/^/    /' "$report"
    else
        echo "    The check did not start, or did not finish in time. See: journalctl --unit=$copy"
    fi
    echo "The old process keeps running, but would not start again. Fix the cause, and finish the upgrade with:"
    echo "    sh $0 $unit && systemctl restart $unit"
} >&2
exit 1
