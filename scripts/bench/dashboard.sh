#!/usr/bin/env bash
# Measures how long the dashboard's API takes to answer on a development cluster with many files, and fails if the
# slowest reply takes more than 200 ms. Run it on an idle machine.
#
#   scripts/bench/dashboard.sh QUARRY [DIR] [FILES]
#
#   QUARRY  the binary, built for release
#   DIR     where the cluster goes (default: /var/tmp)
#   FILES   the number of files, 1,000 per directory (default: 1000000)
set -euo pipefail
quarry=$(realpath "${1:?usage: $0 QUARRY [DIR] [FILES]}")
# shellcheck source=scripts/env.sh
. "$(dirname "$0")/../env.sh"
quarry_install curl jq
files=${3:-1000000}
scratch=$(mktemp -d "$(realpath "${2:-/var/tmp}")/quarry-dashboard.XXXXXX")
home=$scratch/cluster
# The user's own configuration is neither read nor written.
export XDG_CONFIG_HOME=$scratch/xdg QUARRY_CLUSTER=$home/client.toml LC_ALL=C

finish() {
  "$quarry" dev stop --dir "$home" >/dev/null || true
  rm -rf "$scratch"
}
trap finish EXIT

url=$("$quarry" dev --dir "$home" --metaservers 3 --dashboard 0 --detach --json | jq -r .dashboard)
fetch() { curl -q -sSf --noproxy '*' "${@:2}" "${url}api/$1"; }

"$quarry" bench fill /fill --files "$files" --sample 1 >/dev/null
"$quarry" snapshot create /fill first >/dev/null
head -c 1M /dev/urandom | "$quarry" put - /large
echo "$(fetch overview | jq .capacity.files) files"
leaf=$(fetch 'files?path=/fill' | jq -r '.entries[0].path.raw')

printf '%-44s %9s %9s\n' request 'median ms' 'max ms'
status=0
for request in overview series events clients schedules 'files?path=/' 'files?path=/fill' "files?path=$leaf" \
  'files?path=/fill/.snapshot/first' 'chunks?path=/large'; do
  for _ in $(seq 51); do
    fetch "$request" -o /dev/null -w '%{time_total}\n'
  done | sort -n | awk -v request="$request" '
    NR == 26 { median = $1 }
    { slowest = $1 }
    END { printf "%-44s %9.1f %9.1f\n", request, median * 1000, slowest * 1000; exit NR != 51 || slowest > 0.2 }' ||
    status=1
done
[ "$status" = 0 ]
