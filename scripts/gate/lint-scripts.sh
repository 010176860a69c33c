#!/usr/bin/env bash
# Runs shellcheck on shell scripts, ruff on Python files, mypy on Python files that are not tests, and Biome and tsc
# on the dashboard's pages and their tests.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

# These predate the checks and are exempt. Do not add to the list.
exempt=(
  scripts/{drills,env,fix,model,programs,quickstart,usr}.sh scripts/bench/{backup,mount,rebuild,snapshots}.sh
  scripts/setup/{backup-tools,rocksdb,rocksdb-c++,suites}.sh
  scripts/restore-backup.py scripts/programs/bank.py tests/tests/cluster/mounts/locks/program.py
  third_party
)
files() { git ls-files --cached --others --exclude-standard -- "$@" "${exempt[@]/#/:!}"; }
mapfile -t shell < <(files '*.sh' .ci/run 'packaging/debian/p*')
mapfile -t python < <(files '*.py')
mapfile -t python_source < <(files '*.py' ':!tests/' ':!*/tests/*')

quarry_install jq shellcheck
shellcheck --external-sources "${shell[@]}"

web=$(scripts/setup/web-tools.sh)
"$web/.bin/biome" check --error-on-warnings dashboard/assets tests/browser tests/s3
# The packages are outside the checkout, and only a project file can name their directory.
project=$(mktemp --suffix .json)
trap 'rm -f "$project"' EXIT
jq -n --arg base "$PWD/tests/browser/tsconfig.json" --arg web "$web" \
  '{extends: $base, compilerOptions: {paths: {"*": [$web + "/*"]}, typeRoots: [$web + "/@types"]}}' >"$project"
"$web/.bin/tsc" --project "$project"
for pair in uplot.js:dist/uPlot.esm.js uplot.css:dist/uPlot.min.css uplot.d.ts:dist/uPlot.d.ts uplot-license.txt:LICENSE; do
  cmp "dashboard/assets/vendor/${pair%:*}" "$web/uplot/${pair#*:}"
done
# The server embeds only the files that files.in lists.
diff --label files.in <(sed -n 's/.*include_bytes!("\(.*\)").*/\1/p' dashboard/assets/files.in | sort) \
  --label dashboard/assets <(find dashboard/assets -regex '.*\.\(html\|js\|css\|svg\|txt\)' -printf '%P\n' | sort) -u

[ ${#python[@]} -gt 0 ] || exit 0
versions=('ruff~=0.17.9' 'mypy~=2.5')
linters=$quarry_cache/python-linters-$(cksum <<<"${versions[*]}" | cut -d' ' -f1)
if ! [ -x "$linters/bin/mypy" ]; then
  quarry_require python3
  python3 -m venv "$linters"
  "$linters/bin/pip" install --quiet --disable-pip-version-check "${versions[@]}"
fi
"$linters/bin/ruff" check --no-cache --target-version py315 "${python[@]}"
if [ ${#python_source[@]} -gt 0 ]; then
  # With a cache, mypy ignores the `# mypy:` comments of unchanged files.
  "$linters/bin/mypy" --strict --cache-dir /dev/null "${python_source[@]}"
fi
