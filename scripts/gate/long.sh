#!/usr/bin/env bash
# The implementation of `scripts/test.sh --long [--again] [AREA...]`. Without an area it runs everything, and says whether
# the commit can be released. What has passed is remembered for the code in the checkout, and is not run again.
# After an edit to a page, only the step `manual` runs again.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

# The long tests of each area, as a regular expression for their names. Areas may overlap, and `other` has the rest.
declare -A tests=(
  [backup]='^(history|combined)::|backup|checkpoint|archive|restore|mirror'
  [cli]='^(cli|manual|python)::'
  [data]='^(storage|transport|disk|controller|net|pacing)::|^drills::(conversion|dataservers|disks|drain|growth|rebuild|scrub|split)::'
  [hdfs]='^hdfs::'
  [kubernetes]='^platform::.*(kubernetes|csi|mounter)'
  [metadata]='^(coordination|recovery|shards|cluster)::|^drills::(appends|commit|metaserver)'
  [mount]='^(mounts|racing)::|^platform::.*(nfs|handles|cache)'
  [operations]='^(operations|overload|rig|security)::'
  [s3]='^s3::'
  [simulation]='^(seeds|pacing|backups|writeback)::'
  [thrasher]='^racing::|every_interface'
  [upgrade]='^upgrades::|from_0_|first_release|after_an_upgrade'
  [volumes]='^(drills::)?(nbd|volumes)::'
)
# The steps that are not Rust tests, in their order, and the area of each.
steps=(gate:gate lints:api api:api seeds:simulation tests: programs:mount package:package arm64:arm64 soak:soak manual:manual)
areas=$(printf '%s\n' "${!tests[@]}" "${steps[@]#*:}" other | sort -u | xargs)

refuse() {
  echo "test: $*" >&2
  exit 2
}

# Prints the id that the checkout's contents would have as a commit's tree, without the paths in the arguments.
contents() (
  scratch=$(mktemp -d)
  trap 'rm -rf "$scratch"' EXIT
  export GIT_INDEX_FILE=$scratch/index
  git read-tree HEAD && git add --all && { [ $# = 0 ] || git rm -qrf --cached -- "$@"; } && git write-tree
)
code() { contents README.md docs; }

# Repeats the checks that read the pages, unless all steps have seen the present ones.
check_manual() {
  if [ -z "$named" ] && ! grep -qvx "$tree" "$state/trees"; then return; fi
  scripts/test.sh --filterset "$(scripts/gate/tier.sh manual)" || return
  if has_changed docs/connect/library.md; then scripts/gate/slow-lints.sh || return; fi
  if has_changed docs/operate/deploying.md; then scripts/test-package.sh; fi
}

# Whether the steps have seen more than one version of a page.
has_changed() { [ "$(sed "s|$|:$1|" "$state/trees" | xargs git rev-parse | sort -u | wc -l)" != 1 ]; }

# Prints the filter of the selected tests that have not passed yet.
remaining_tests() {
  local area IFS='|' filter='none()'
  for area in "${selected[@]}"; do
    if [ "$area" = other ]; then filter+=" or not test(/${tests[*]}/)"; fi
    if [ -n "${tests[$area]:-}" ]; then filter+=" or test(/${tests[$area]}/)"; fi
  done
  echo "($(scripts/gate/tier.sh long)) and ($filter) and not (none()"
  awk '$1 == "passed" { printf " or binary_id(=%s) and test(=%s)", $3, $4 } END { print ")" }' "$state/tests"
}

run_step() {
  case $1 in
    gate) .ci/run ;;
    lints) scripts/gate/slow-lints.sh ;;
    api) scripts/gate/api.sh ;;
    seeds) scripts/simulate.sh --seeds 200 --first "$(<"$state/first-seed")" ;;
    tests)
      local if_none=fail
      if grep -q ^passed "$state/tests"; then if_none=pass; fi
      QUARRY_RESULTS=$state/tests scripts/test.sh --no-tests=$if_none --filterset "$(remaining_tests)"
      ;;
    programs)
      scripts/at-fixed-path.sh scripts/setup/for-tests.sh binary &&
        QUARRY_BINARY=$CARGO_TARGET_DIR/debug/quarry QUARRY_PROGRAMS=short scripts/programs.sh git sqlite tar takeovers
      ;;
    package) scripts/test-package.sh ;;
    arm64) [ "$(uname -m)" != x86_64 ] || scripts/test-arm64.sh ;;
    soak) scripts/thrash.sh --soak 1 ;;
    manual) check_manual ;;
  esac
}

is_selected() {
  local area
  for area in "${selected[@]}"; do
    if [[ $1 == *:$area || ($1 == tests: && ($area == other || -n ${tests[$area]:-})) ]]; then return 0; fi
  done
  return 1
}

again=false selected=()
for argument in "$@"; do
  if [ "$argument" = --again ]; then
    again=true
  elif [[ $argument =~ ^[a-z0-9]+$ && " $areas " == *" $argument "* ]]; then
    selected+=("$argument")
  else
    refuse "unknown area '$argument': expected some of: $areas"
  fi
done
named=${selected[*]}
[ -n "$named" ] || read -ra selected <<<"$areas"
unshare --mount --net true 2>/dev/null || refuse "--long needs root, for namespaces and loop devices"
code=$(code) || refuse "--long needs a git clone"

state=$quarry_cache/long/$code
if $again; then rm -rf "$state"; fi
mkdir -p "$state"
touch "$state" "$state/tests" "$state/steps"
find "$quarry_cache/long" -mindepth 1 -maxdepth 1 -mtime +30 -exec rm -rf {} +
# The time gives each run its own seeds. A run that continues keeps them, so that a failure does not go away by itself.
[ -s "$state/first-seed" ] || date +%s000 >"$state/first-seed"

trap 'echo "interrupted: the same command continues from here" >&2; exit 130' INT TERM
summary=() failed=()
for entry in "${steps[@]}"; do
  is_selected "$entry" || continue
  step=${entry%:*} outcome=passed SECONDS=0 tree=$(contents)
  key=$step
  [ "$step" != manual ] || key+=@$tree
  earlier=$(awk -v key="$key" '$1 == "passed" && $NF == key { print $2 }' "$state/steps")
  if [ -n "$earlier" ]; then
    summary+=("$step: passed earlier, after $earlier s")
    continue
  fi
  echo "== $step" >&2
  echo "$tree" >>"$state/trees"
  run_step "$step" || { outcome=failed && failed+=("$step"); }
  [ "$(code)" = "$code" ] || refuse "the code has changed during the run, so there is no verdict"
  contents >>"$state/trees"
  [ "$step" != manual ] || [ "$(contents)" = "$tree" ] || refuse "a page has changed during its tests, so there is no verdict"
  # Tests are recorded one by one.
  [ "$step" = tests ] || echo "$outcome $SECONDS $key" >>"$state/steps"
  summary+=("$step: $outcome after $SECONDS s")
done

echo
printf '%s\n' "${summary[@]}"
awk '{ last[$NF] = $1 } $1 == "failed" { failed[$NF] }
  END { for (name in failed) print (last[name] == "failed" ? "failed:" : "flaky, failed earlier on the same code:"), name }' \
  "$state/tests" "$state/steps" | sort
scripts/gate/skips.sh | sed 's/^/skipped on this machine: /'
subject="commit $(git rev-parse --short HEAD)"
[ "$tree" = "$(git rev-parse 'HEAD^{tree}')" ] || subject+=" with its uncommitted changes"
if [ ${#failed[@]} -gt 0 ]; then
  echo "FAILED: ${failed[*]}. Do not release $subject."
  exit 1
elif [ -n "$named" ]; then
  echo "PASSED: $named, for $subject. A release needs --long without an area."
else
  echo "PASSED: $subject can be released."
fi
