#!/usr/bin/env bash
# Fails if a binary is not fit for a release, and names every reason: check-binary.sh BINARY [--local]
# With --local, it may depend on the libraries of this machine, as the result of `cargo install` does.
set -euo pipefail
# Every client machine and container gets the whole binary. The limit is a quarter above its present size: that admits the
# features of a release, but not an accident such as an unoptimized build or a second copy of the client in each gateway.
size_max=$((64 << 20))
# RHEL 9 has this glibc, and the libraries below.
glibc_max=2.34
status=0
refuse() { echo "check-binary: $*" >&2 && status=1; }

tools=''
if [[ $(readelf --file-header "$1") == *AArch64* ]]; then tools=aarch64-linux-gnu-; fi
stripped=$(mktemp)
trap 'rm -f "$stripped"' EXIT
"${tools}strip" -o "$stripped" "$1"
size=$(stat --format %s "$stripped")
((size <= size_max)) || refuse "$1 has $size bytes when stripped, and the limit is $size_max"
if grep -q QUARRY_TEST_ "$stripped"; then refuse "$1 contains test hooks: build it without debug assertions"; fi
[ "${2:-}" != --local ] || exit $status

headers=$("${tools}objdump" --private-headers "$stripped")
libraries=$(awk '$1 == "NEEDED" && $2 !~ /^(lib(c|m|gcc_s)\.so|ld-linux)/ { printf " %s", $2 }' <<<"$headers")
[ -z "$libraries" ] || refuse "$1 needs shared libraries that other systems may lack:$libraries"
glibc=$({ grep -oP 'GLIBC_\K[0-9.]+' <<<"$headers" && echo $glibc_max; } | sort -V | tail -1)
if [ "$glibc" != $glibc_max ]; then
  # A build on a newer system still suits that system.
  report='echo'
  if grep -qx VERSION_CODENAME=bookworm /etc/os-release; then report=refuse; fi
  $report "$1 needs glibc $glibc, so it will not run on RHEL 9, which has $glibc_max" >&2
fi
exit $status
