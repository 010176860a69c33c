# shellcheck shell=bash
limit() { quarry quota get --json "$1" | field bytes_limit; }

# has_settings TOP BYTES PAUSED: each directory below TOP has its setting.
has_settings() {
  is "$2" limit "$1/limited"
  [[ $(quarry policy get "$1/deep/er/hot") == *redundancy=replicas ]] || fail "$1: no redundancy policy"
  is undelete=7d quarry policy get "$1/careful"
  [[ $(quarry policy get "$1/wide") == *placement=spread* ]] || fail "$1: no placement policy"
  is "$3" field paused < <(quarry schedule list --json "$1/planned")
}

quarry mkdir /t /t/careful /t/wide
quarry mkdir --shard 1 /t/limited /t/deep
quarry mkdir --shard 2 /t/deep/er /t/deep/er/hot /t/planned
quarry quota set /t/limited --bytes 10000
quarry policy set /t/deep/er/hot redundancy=replicas
quarry policy set /t/careful undelete=7d
quarry policy set /t/wide placement=spread
quarry schedule add /t/planned --every 300d --keep last=2
seq 2000 >long
quarry put long /t/limited/f
quarry ln /t/limited/f /t/limited/g
quarry snapshot create /t s

# Existing directories keep their current settings, and a nearly full quota does not prevent the restore.
quarry quota set /t/limited --bytes 11000
quarry mkdir /t/later
quarry quota set /t/later --bytes 5
for path in limited ""; do
  echo more | quarry append /t/limited/f
  quarry snapshot restore /t --at s ${path:+"$path"}
  is "$(<long)" quarry cat /t/limited/g
  has_settings /t 11000 false
done
quarry undelete /t/later
is 5 limit /t/later
quarry quota remove /t/limited
quarry snapshot restore /t --at s
is "" limit /t/limited

# Deleted directories get their settings back.
quarry rm -r /t/limited /t/deep /t/careful /t/wide /t/planned
quarry snapshot restore /t --at s
has_settings /t 10000 false
quarry snapshot create /t again
quarry snapshot restore /t --at again --to /rescue
has_settings /rescue/t 10000 true
quarry mv /rescue/t /t/deep/moved
quarry rm -r /t/deep/moved
quarry undelete /t/deep/moved
quarry mv /t/deep/moved /moved
has_settings /moved 10000 true

exits 0 "/t/limited: its settings are not copied: quota" quarry cp -a /t /copy
is "" limit /copy/limited

# An incremental backup records a changed setting, and a repeated restore adds nothing twice.
quarry backup init repository
quarry backup create /t repository
quarry quota set /t/limited --bytes 100
quarry backup create /t repository
for _ in 1 2; do quarry backup restore repository quarry:///restored; done
has_settings /restored 100 true
is "" quarry xattr list /restored
quarry user add ann --out ann.toml
exits 0 "lacks its quota" quarry --cluster ann.toml backup restore repository /limited quarry:///home/ann/part
is "$(<long)" quarry cat /home/ann/part/f

# Equal paths on the two sides of a renamed directory are different entries.
quarry mkdir -p /d/live/p /d/staging
quarry snapshot create /d s
quarry mkdir /d/staging/p
quarry rm -r /d/live
quarry mv /d/staging /d/live
is 2 grep -c live/p < <(quarry snapshot diff /d s)
