#!/bin/sh
# Runs rustdoc with its unstable JSON output. Setting RUSTC_BOOTSTRAP for all of cargo would rebuild the dependencies.
RUSTC_BOOTSTRAP=1 exec rustdoc -Z unstable-options --output-format json "$@"
