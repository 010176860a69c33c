# shellcheck shell=bash
# Assertions for the scripts in this folder. $M is a mount of the cluster.
set -euo pipefail
umask 022
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
trap 'jobs -p | xargs -r kill -9 2>/dev/null || true' EXIT

fail() { echo "failed: $*" >&2; exit 1; }

# is EXPECTED COMMAND...: the command succeeds and prints this.
is() {
  local printed
  printed=$("${@:2}") || fail "${*:2}: exit code $?"
  [[ $printed == "$1" ]] || fail "${*:2}: printed '$printed', expected '$1'"
}

# exits CODE TEXT COMMAND...: the command ends with this code, and its error output contains TEXT.
exits() {
  local code=0
  "${@:3}" >out 2>err || code=$?
  [[ $code == "$1" && $(<err) == *"$2"* ]] || fail "${*:3}: exit code $code, expected $1 and '$2': $(<err)"
}

# eventually COMMAND...: waits until the command succeeds.
eventually() {
  local until=$((SECONDS + 45))
  until "$@"; do
    ((SECONDS < until)) || fail "never succeeded: $*"
    sleep 0.05
  done
}

# txn LINE...: commits these lines.
txn() { printf '%s\n' "$@" | quarry txn -; }

# field KEY: prints one value of the JSON on standard input.
field() { sed -n "s/.*\"$1\": *\"\{0,1\}\([^\",]*\).*/\1/p"; }

