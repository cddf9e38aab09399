#!/bin/sh
# Starts the node of one pod. The first pods create the cluster from cluster.bootstrap. Any other pod, and one that
# replaces a lost volume, must join before its first start. FOUNDERS lists the first pods as NAME@HOST:PORT, and the
# file `members` lists all pods.
set -eu

config=/etc/glimpse/config/glimpse.toml
members=$(cat /etc/glimpse/config/members)
options=
must_join=true
case " $FOUNDERS" in *" $GLIMPSE_NODE__NAME@"*) must_join=false ;; esac
case " $(cat /etc/glimpse/config/replace) " in *" $GLIMPSE_NODE__NAME "*) must_join=true options=--replace ;; esac

# A single founder needs no other pod's vote, so after the loss of its volume it would create a second, empty cluster.
if ! $must_join && [ "$FOUNDERS" = "${FOUNDERS% *}" ] && [ ! -e "$GLIMPSE_NODE__DATA_DIR/FORMAT" ]; then
    for member in $members; do
        address=${member#*@}
        if timeout 5 bash -c ": </dev/tcp/${address%:*}/${address##*:}" 2>/dev/null; then
            echo "This pod's volume is empty, but ${member%%@*} is running. Add $GLIMPSE_NODE__NAME to nodes.replace." >&2
            exit 1
        fi
    done
fi

if ! $must_join; then
    GLIMPSE_CLUSTER__BOOTSTRAP=$(echo "$FOUNDERS" | tr ' ' ,)
    export GLIMPSE_CLUSTER__BOOTSTRAP
elif [ ! -e "$GLIMPSE_NODE__DATA_DIR/FORMAT" ]; then
    for member in $members; do
        [ "${member%%@*}" != "$GLIMPSE_NODE__NAME" ] || continue
        glimpse cluster join $options "$member" --config $config && exec glimpse serve --config $config
    done
    echo "Cannot join the cluster through any of: $members" >&2
    exit 1
fi
exec glimpse serve --config $config
