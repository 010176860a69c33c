# shellcheck shell=bash
set -Eeuo pipefail
umask 022
trap 'echo "failed: $BASH_COMMAND" >&2; cat said >&2' ERR
: >said

# same A B: the two strings are equal.
same() { [ "$1" = "$2" ] || { printf '%s\n  is not\n%s\n' "$1" "$2" >&2; return 1; }; }

# exits CODE TEXT COMMAND...: the command ends with CODE and mentions TEXT on standard error.
exits() {
  local code=$1 text=$2 found=0
  shift 2
  timeout 120 "$@" 2>said || found=$?
  same "$*: $found" "$*: $code"
  grep -qF -- "$text" said || { echo "$*: does not say '$text'" >&2; return 1; }
}

# quiet COMMAND...: the command succeeds without a warning.
quiet() {
  timeout 120 "$@" 2>said || { echo "$*: failed" >&2; return 1; }
  same "$*: $(cat said)" "$*: "
}

# describe DIR: prints all metadata of a tree.
describe() (
  cd "$1"
  find . \( -type d -printf '%p %y %m %U:%G %T@\n' \) -o -printf '%p %y %m %U:%G %T@ %n %s %l\n' | sort
  find . -print0 | sort -z | xargs -0 getfattr -h -d -m - -e hex
)
