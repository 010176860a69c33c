#!/usr/bin/env bash
# Runs shellcheck on shell scripts, ruff on Python files, and mypy on Python files that are not tests.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/env.sh
. scripts/env.sh

# These predate the checks and are exempt. Do not add to the list.
exempt=(
  scripts/{backup-tools,bench-backup,bench-mount,bench-snapshots,drills,env,fix,model,programs}.sh
  scripts/{quickstart,rebuild,rocksdb,rocksdb-c++,suites,usr}.sh
  scripts/restore-backup.py scripts/programs/bank.py tests/tests/cluster/mounts/locks/program.py
  third_party
)
files() { git ls-files --cached --others --exclude-standard -- "$@" "${exempt[@]/#/:!}"; }
mapfile -t shell < <(files '*.sh' .ci/run)
mapfile -t python < <(files '*.py')
mapfile -t python_source < <(files '*.py' ':!tests/' ':!*/tests/*')

quarry_install shellcheck
shellcheck --external-sources "${shell[@]}"

[ ${#python[@]} -gt 0 ] || exit 0
linters=$quarry_cache/python-linters
if ! [ -x "$linters/bin/mypy" ]; then
  quarry_install python3-venv
  python3 -m venv "$linters"
  "$linters/bin/pip" install --quiet --disable-pip-version-check 'ruff~=0.14.0' 'mypy~=1.18'
fi
"$linters/bin/ruff" check --no-cache "${python[@]}"
if [ ${#python_source[@]} -gt 0 ]; then
  "$linters/bin/mypy" --strict --cache-dir "$linters/cache" "${python_source[@]}"
fi
