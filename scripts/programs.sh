#!/usr/bin/env bash
# Real programs on a mount, each with a check of its own that nothing is lost or wrong. As root, in a cluster of its own.
#
#   scripts/programs.sh [NAME...]     these programs (all if left out), first in peace, then while servers are killed and
#                                     come back: dataservers in turns, and whichever metaserver leads
#
# QUARRY_PROGRAMS=short takes less of everything, and no faults: what scripts/test.sh --long does with some of them.
# QUARRY_BINARY: the quarry to use instead of a release build.
# QUARRY_PROGRAMS=peace and =faults take one half. QUARRY_PROGRAMS_DIR: where everything goes (default: /var/tmp).
set -euo pipefail
cd "$(dirname "$0")/.."
programs="$PWD/scripts/programs"
# The copy that scripts/at-fixed-path.sh makes has no history.
checkout=${QUARRY_CHECKOUT:-$PWD}
all=(git cargo sqlite postgres rsync tar fio editors python overlay takeovers)
for name in "$@"; do
  [[ " ${all[*]} " == *" $name "* ]] || { echo "programs: '$name' is none of: ${all[*]}" >&2; exit 2; }
done
[ $# -gt 0 ] || set -- "${all[@]}"
case ${QUARRY_PROGRAMS:=long} in
  short) halves=(peace) seconds=3 part=/usr/share/perl5 much=$part ;;
  peace | faults) halves=("$QUARRY_PROGRAMS") seconds=20 part=/usr/lib/python3 much=/usr ;;
  long) halves=(peace faults) seconds=20 part=/usr/lib/python3 much=/usr ;;
  *) echo "programs: QUARRY_PROGRAMS is short, long, peace or faults" >&2; exit 2 ;;
esac
. scripts/env.sh
quarry_build_setup
for name in "$@"; do
  case $name in
    sqlite) quarry_install python3 ;;
    postgres) quarry_install postgresql ;;
    takeovers) quarry_install postgresql && suites=$(scripts/setup/suites.sh) ;;
    rsync) quarry_install rsync attr acl ;;
    fio) quarry_install fio ;;
    editors) quarry_install vim ;;
    python) quarry_require python3 ;;
  esac
done
[ -n "${QUARRY_BINARY:-}" ] || quarry_build_release
quarry=${QUARRY_BINARY:-$CARGO_TARGET_DIR/release/quarry}

scratch=$(mktemp -d "${QUARRY_PROGRAMS_DIR:-/var/tmp}/quarry-programs.XXXXXX")
chmod 755 "$scratch"
cluster=$scratch/cluster mount=$scratch/mount
export XDG_CONFIG_HOME=$scratch/xdg QUARRY_CLUSTER=$cluster/client.toml
export GIT_CONFIG_GLOBAL=$scratch/gitconfig GIT_CONFIG_SYSTEM=/dev/null
printf '[user]\n name = test\n email = test@localhost\n[safe]\n directory = *\n' >"$GIT_CONFIG_GLOBAL"
mounted='' breaking=''

# In the foreground, so that it can be killed.
mount_it() {
  "$quarry" mount --foreground --allow-other "$mount" >"$scratch/ready" 2>>"$scratch/mount.log" &
  mounted=$!
  echo "$mounted" >"$scratch/mounted"
  until grep -q ready "$scratch/ready"; do
    kill -0 "$mounted" || { cat "$scratch/mount.log" >&2; return 1; }
    sleep 0.1
  done
}
kill_mount() {
  kill -KILL "$mounted"
  wait "$mounted" || true
  umount -l "$mount"
}
finish() {
  [ -z "$breaking" ] || kill "$breaking" 2>/dev/null || true
  # After an interruption it may have bytes for a cluster that never comes back, and sync(2) would wait for them.
  [ -z "$mounted" ] || kill -KILL "$(cat "$scratch/mounted")" 2>/dev/null || true
  umount -l "$mount" 2>/dev/null || true
  "$quarry" dev stop --dir "$cluster" >/dev/null || true
  if [ -n "${failed:-}" ]; then
    echo "logs of the servers and the mount are in $scratch" >&2
  else
    rm -rf --one-file-system "$scratch"
  fi
}
trap finish EXIT

leader() { "$quarry" metaserver status --json | python3 -c 'import json, sys
print(next(one["server"] for one in json.load(sys.stdin) if one["leads"]))'; }
# Kills one server after the other, and starts it again, for ever.
break_servers() {
  local number=0 name
  while sleep 3; do
    number=$((number % 4 + 1))
    for name in "data-$number" "meta-$(leader)"; do
      "$quarry" dev kill "$name" --dir "$cluster"
      echo "$name" >>"$scratch/killed"
      sleep 3
      "$quarry" dev start "$name" --dir "$cluster"
    done
  done >>"$scratch/breaking.log" 2>&1
}

# Each gets an empty directory of the mount, and one of the local disk.

check_git() {
  if [ "$QUARRY_PROGRAMS" != short ]; then
    # A large one: fifty thousand files.
    git init -q "$2/large"
    cp -a /usr/share "$2/large/"
    (cd "$2/large" && git add . && git commit -qm all)
    git clone -q --no-local "file://$2/large" "$1/large"
    git -C "$1/large" fsck --full --strict
    [ -z "$(git -C "$1/large" status --porcelain)" ]
  fi
  git clone -q --no-local "file://$checkout" "$1/clone"
  cd "$1/clone"
  git fsck --full --strict
  [ -z "$(git status --porcelain)" ]
  git checkout -q --detach HEAD~20
  git switch -q -c work
  for at in 1 2 3 4 5; do
    echo "$at" >"new $at"
    git add .
    git commit -qm "$at"
  done
  git rebase -q HEAD~3
  git gc -q --prune=now
  git fsck --full --strict
  [ -z "$(git status --porcelain)" ]
  git diff --quiet HEAD~5 HEAD -- . ':!new *'
}

check_cargo() {
  git clone -q --depth 1 "file://$checkout" "$1/quarry"
  cd "$1/quarry"
  export CARGO_TARGET_DIR=$1/target CARGO_PROFILE_DEV_OPT_LEVEL=0
  local build=(cargo build --offline -p quarry-cli --no-default-features --features client)
  "${build[@]}" --quiet
  # It runs from the mount, and reads its own source from the cluster.
  "$1/target/debug/quarry" cat "${1#"$mount"}/quarry/Cargo.lock" | cmp - Cargo.lock
  # Whatever was built is newer than its source: nothing is built again.
  [ -z "$("${build[@]}" -v 2>&1 | grep -E 'Compiling|Dirty')" ]
}

check_sqlite() {
  local mode
  for mode in WAL DELETE; do
    python3 "$programs/bank.py" run "$1/$mode" "$mode" "$seconds" "$2/$mode"
    python3 "$programs/bank.py" check "$1/$mode" "$2/$mode"
    # Once more, and the mount is killed in the middle.
    python3 "$programs/bank.py" run "$1/$mode.killed" "$mode" 60 "$2/$mode.killed" 2>/dev/null &
    local bank=$!
    sleep "$seconds"
    kill_mount
    if wait "$bank"; then echo "the mount was killed too late"; return 1; fi
    mount_it
    python3 "$programs/bank.py" check "$1/$mode.killed" "$2/$mode.killed"
  done
}

check_postgres() {
  local bin port=54329 data=$1/data
  bin=$(ls -d /usr/lib/postgresql/*/bin | sort -V | tail -1)
  chown postgres "$1" "$2"
  as() { (cd / && runuser -u postgres -- "$@"); }
  start() { as "$bin/pg_ctl" start -s -w -t 300 -D "$data" -l "$2/log" -o "-k $2 -p $port -c listen_addresses="; }
  query() { as "$bin/psql" -X -A -t -h "$2" -p "$port" -c "$3" postgres; }
  as "$bin/initdb" -k -D "$data" >/dev/null
  start "$@"
  as "$bin/pgbench" -h "$2" -p $port -i -q -s 2 postgres 2>/dev/null
  as "$bin/pgbench" -h "$2" -p $port -n -c 4 -T "$seconds" postgres
  as "$bin/pgbench" -h "$2" -p $port -n -c 4 -T 600 postgres >"$2/killed" 2>&1 &
  local bench=$! postmaster committed
  # Each number is told when it is committed.
  query "$@" "CREATE TABLE ledger (number int PRIMARY KEY)" >/dev/null
  seq 1000000 | sed 's/.*/INSERT INTO ledger VALUES (&) RETURNING number;/' |
    as "$bin/psql" -X -A -t -q -v ON_ERROR_STOP=1 -h "$2" -p "$port" postgres >"$2/committed" 2>/dev/null &
  sleep "$seconds"
  postmaster=$(head -1 "$data/postmaster.pid")
  kill_mount
  # It has no disk any more: nothing of it may stay when it has one again.
  kill -KILL "$postmaster" $(pgrep -P "$postmaster") || true
  wait "$bench" || true
  sleep 1
  mount_it
  rm -f "$data/postmaster.pid" "$2"/.s.PGSQL.*
  start "$@"
  grep -q "database system was not properly shut down" "$2/log"
  local sums
  sums=$(query "$@" "SELECT (SELECT sum(abalance) FROM pgbench_accounts) = (SELECT sum(delta) FROM pgbench_history)
    AND (SELECT sum(tbalance) FROM pgbench_tellers) = (SELECT sum(bbalance) FROM pgbench_branches)
    AND (SELECT sum(abalance) FROM pgbench_accounts) = (SELECT sum(bbalance) FROM pgbench_branches)")
  [ "$sums" = t ]
  committed=$(wc -l <"$2/committed")
  [ "$committed" -gt 100 ]
  [ "$(query "$@" "SELECT count(*) FROM ledger WHERE number <= $committed")" = "$committed" ]
  query "$@" "CREATE EXTENSION amcheck" >/dev/null
  as "$bin/pg_amcheck" -h "$2" -p $port --heapallindexed postgres
  as "$bin/pg_dump" -h "$2" -p $port postgres | tail -5 | grep -q "dump complete"
  as "$bin/pg_ctl" stop -s -w -D "$data"
  as "$bin/pg_checksums" --check -D "$data" >/dev/null
}

# fsx and pgbench run through ten takeovers of the mount.
check_takeovers() {
  local bin fsx bench seed=0
  bin=$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -1)
  export PGHOST=$2 PGDATA=$1/data PGDATABASE=postgres
  chown postgres "$1" "$2"
  as() { (cd / && runuser -u postgres -- "$bin/$1" "${@:2}"); }
  as initdb -k >/dev/null
  as pg_ctl start -s -w -t 300 -l "$2/log" -o "-k $2 -c listen_addresses="
  trap 'touch "$PGHOST/done"; as pg_ctl stop -s -m immediate 2>/dev/null || true' EXIT
  as pgbench -i -q -s 2
  until [ -e "$2/done" ]; do "$suites/fsx" -S $((++seed)) -N 2000 -P "$2" "$1/fsx"; done &
  fsx=$!
  until [ -e "$2/done" ]; do as pgbench -n -c 4 -T 10; done &
  bench=$!
  for _ in {1..10}; do
    sleep 1
    "$quarry" mount --takeover "$mount"
  done
  touch "$2/done"
  wait "$fsx"
  wait "$bench"
  [ "$(as psql -X -A -t -c "SELECT sum(abalance) = (SELECT sum(delta) FROM pgbench_history) FROM pgbench_accounts")" = t ]
  as pg_amcheck --install-missing --heapallindexed
  as pg_ctl stop -s -w
  as pg_checksums --check >/dev/null
  ! grep -E 'ERROR|FATAL|PANIC' "$2/log"
}

check_rsync() {
  mkdir "$2/from" "$2/back"
  cp -a "$part" "$2/from/tree"
  ln "$2/from/tree/$(cd "$2/from/tree" && find . -type f | head -1)" "$2/from/second name"
  truncate -s 100M "$2/from/hole"
  echo end >>"$2/from/hole"
  setfattr -n user.note -v value "$2/from/hole"
  setfacl -m u:4321:rw "$2/from/hole"
  setfacl -m d:g:77:rx "$2/from/tree"
  rsync -aHAXS "$2/from/" "$1/to"
  rsync -aHAXS "$1/to/" "$2/back"
  local different
  different=$(rsync -aHAXcni --delete "$2/from/" "$1/to"; rsync -aHAXcni --delete "$2/from/" "$2/back")
  [ -z "$different" ] || { echo "$different" | head; return 1; }
}

check_tar() {
  pack() { tar -cf - --sort=name --one-file-system -C "$1" .; }
  pack "$much" | tar -xf - -C "$1"
  # And out of it: the same names, contents and attributes.
  cmp <(pack "$much" | tar -tvf -) <(pack "$1" | tar -tvf -)
  pack "$1" | tar -df - -C "$much"
}

check_fio() {
  cd "$2" # It leaves what it knows there.
  local engine more
  for engine in psync mmap libaio; do
    more=()
    [ "$engine" = libaio ] && more=(--direct=1 --iodepth=8)
    fio --name="$engine" --directory="$1" --ioengine="$engine" "${more[@]}" --rw=randwrite --bsrange=4k-128k --size=64m \
      --numjobs=2 --fsync=50 --verify=crc32c --verify_fatal=1 --do_verify=1 --output="$2/$engine"
    grep -q "err= 0" "$2/$engine"
  done
}

check_editors() {
  local way
  for way in yes no auto; do
    seq 1000 >"$1/text"
    chmod 640 "$1/text"
    vim -es -u NONE -c "set backup writebackup fsync backupcopy=$way" -c '%s/^1000$/last/' -c wq "$1/text"
    [ "$(tail -qn1 "$1/text" "$1/text~" | xargs)" = "last 1000" ]
    [ "$(stat -c %a "$1/text")" = 640 ]
    rm "$1/text~"
  done
  sed -i.old s/last/end/ "$1/text"
  [ "$(tail -qn1 "$1/text" "$1/text.old" | xargs)" = "end last" ]
  if command -v emacs >/dev/null; then
    emacs -Q --batch "$1/text" --eval '(progn (goto-char (point-max)) (insert "more\n") (save-buffer))'
    [ "$(tail -qn1 "$1/text" "$1/text~" | xargs)" = "more end" ]
  fi
}

check_python() {
  python3 -m venv "$1/venv"
  "$1/venv/bin/pip" install --quiet --disable-pip-version-check six
  "$1/venv/bin/pip" check
  "$1/venv/bin/python" -c 'import six; print(six.__file__)' | grep -q "^$1/venv"
  "$1/venv/bin/python" -m compileall -q -f "$1/venv/lib"
}

check_overlay() {
  mkdir -p "$1/lower/dir" "$2"/{upper,work,merged,bound}
  seq 100 >"$1/lower/dir/file"
  cp -a "$part" "$1/lower/tree"
  mount -t overlay overlay -o "lowerdir=$1/lower,upperdir=$2/upper,workdir=$2/work" "$2/merged"
  echo more >>"$2/merged/dir/file"
  diff -r "$part" "$2/merged/tree"
  rm -r "$2/merged/tree"
  [ ! -e "$2/merged/tree" ]
  [ -d "$1/lower/tree" ]
  [ "$(tail -1 "$1/lower/dir/file")" = 100 ]
  umount "$2/merged"
  mount --bind "$1/lower/dir" "$2/bound"
  echo bound >"$2/bound/new"
  umount "$2/bound"
  [ "$(cat "$1/lower/dir/new")" = bound ]
}

mkdir "$mount"
: >"$scratch/killed"
"$quarry" dev --dir "$cluster" --metaservers 3 --dataservers 4 --processes --detach >/dev/null
mount_it
failed=''
for half in "${halves[@]}"; do
  if [ "$half" = faults ]; then
    break_servers &
    breaking=$!
  fi
  for name in "$@"; do
    here=$mount/$half-$name there=$scratch/$half-$name begun=$SECONDS before=$(wc -l <"$scratch/killed")
    # A short one runs again until a dataserver and a leader were killed under it.
    while :; do
      mkdir "$here" "$there"
      # Not in a condition: the shell would go on after an error. What it changes of the shell ends with it, but the mount's number.
      set +e
      (
        set -e
        "check_$name" "$here" "$there"
      ) >"$there.log" 2>&1
      status=$?
      set -e
      mounted=$(cat "$scratch/mounted")
      killed=$(($(wc -l <"$scratch/killed") - before))
      [ $status = 0 ] || break
      rm -rf "$here" "$there"
      [ "$half" = faults ] && [ $killed -lt 2 ] && kill -0 "$breaking" || break
    done
    if [ $status = 0 ]; then
      printf '%-9s %-7s ok      %4d s, %d servers killed meanwhile\n' "$name" "$half" $((SECONDS - begun)) "$killed"
    else
      printf '%-9s %-7s FAILED  %4d s\n' "$name" "$half" $((SECONDS - begun))
      tail -20 "$there.log"
      failed=yes
    fi
  done
  if [ "$half" = faults ] && ! kill -0 "$breaking"; then
    echo "no servers were killed any more:"
    tail -5 "$scratch/breaking.log"
    failed=yes
  fi
done
[ -z "$failed" ]
