#!/bin/sh
# Starts the node of one pod. The first pods create the cluster from cluster.bootstrap. Any other pod, and one that
# replaces a lost volume, must join before its first start. FOUNDERS lists the first pods as NAME@HOST:PORT.
set -eu

config=/etc/glimpse/config/glimpse.toml
options=
must_join=true
case " $FOUNDERS" in *" $GLIMPSE_NODE__NAME@"*) must_join=false ;; esac
case " $(cat /etc/glimpse/config/replace) " in *" $GLIMPSE_NODE__NAME "*) must_join=true options=--replace ;; esac

if ! $must_join; then
    GLIMPSE_CLUSTER__BOOTSTRAP=$(echo "$FOUNDERS" | tr ' ' ,)
    export GLIMPSE_CLUSTER__BOOTSTRAP
elif [ ! -e "$GLIMPSE_NODE__DATA_DIR/FORMAT" ]; then
    for member in $FOUNDERS; do
        [ "${member%%@*}" != "$GLIMPSE_NODE__NAME" ] || continue
        glimpse cluster join $options "$member" --config $config && exec glimpse serve --config $config
    done
    echo "Cannot join the cluster through any of: $FOUNDERS" >&2
    exit 1
fi
exec glimpse serve --config $config
