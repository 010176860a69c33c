# shellcheck shell=bash
# Sourced by the examples. Parses `[--fs hdfs://ADDRESS] [FILE...]`, and sets these variables:
#
#   root      the repository
#   scratch   a local directory that is removed at exit
#   fs        the file system's URI; without --fs, that of a new cluster in $scratch
#   inputs    the absolute paths of the files, by default the manual's pages
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
fs=
inputs=()
while [ $# -gt 0 ]; do
  if [ "$1" = --fs ] && [ $# -gt 1 ]; then
    fs=$2
    shift
  elif [ -f "$1" ]; then
    inputs+=("$(realpath -- "$1")")
  else
    echo "'$1' is not a file. Usage: $0 [--fs hdfs://ADDRESS] [FILE...]" >&2
    exit 2
  fi
  shift
done
[ ${#inputs[@]} -gt 0 ] || inputs=("$root"/docs/*/*.md)

scratch=$(mktemp -d)
finish() {
  if [ -d "$scratch/cluster" ]; then "$quarry" dev stop --dir "$scratch/cluster" >/dev/null; fi
  rm -rf "$scratch"
}
trap finish EXIT

if [ -z "$fs" ]; then
  if ! quarry=$(command -v "${QUARRY_BINARY:-quarry}"); then
    echo "${QUARRY_BINARY:-quarry} was not found: put quarry on PATH, or name the binary in QUARRY_BINARY" >&2
    exit 1
  fi
  # XDG_CONFIG_HOME keeps this cluster from becoming the user's default.
  fs=$(XDG_CONFIG_HOME=$scratch "$quarry" dev --dir "$scratch/cluster" --hdfs 0 --detach --json |
    grep -o 'hdfs://[^"]*')
  echo "started a temporary cluster at $fs" >&2
fi
