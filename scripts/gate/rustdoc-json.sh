#!/bin/sh
# Cargo's rustdoc for the API check. Enabling the unstable JSON output for all of Cargo would rebuild the dependencies.
RUSTC_BOOTSTRAP=1 exec rustdoc -Z unstable-options --output-format json \
  --document-private-items --document-hidden-items --cap-lints allow "$@"
