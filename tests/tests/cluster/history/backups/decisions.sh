# shellcheck shell=bash
# More scenarios of targets.rs, which use the helpers of targets.sh.

# Runs a command that must exit with the code $1.
exits() {
    local expected=$1 code=0; shift
    "$@" 2>said || code=$?
    test "$code" = "$expected" || { cat said >&2; return 1; }
}

eventually() {
    for _ in $(seq 300); do "$@" && return; sleep 0.1; done
    return 1
}

status_has() { { quarry status || true; } | grep -F -- "$1"; }
status_lacks() { ! status_has "$1"; }
has_backup_of() { quarry backup show --at "$1" repo; }
mode_of() { quarry ls -ld "$1" | cut -c1-10; }

# Gives $R to a new user with the name $1 and the uid $2, as whom `owner` then runs.
add_owner() {
    (umask 077; quarry user add "$1" --uid "$2" >owner.toml)
    quarry chown "$1" "$R"
}
owner() { quarry --cluster owner.toml "$@"; }

every_command_resolves_a_time_alike() {
    quarry mkdir "$R/own"
    echo outline | quarry put - "$R/own/text"
    quarry backup init repo
    quarry backup create "$R/own" repo
    echo finished | quarry put - "$R/own/text"
    quarry snapshot create "$R" above
    local time
    time=$(date -u +%FT%T.%NZ)
    echo ruined | quarry put - "$R/own/text"
    quarry snapshot list --all "$R/own" | grep "above .* of $R"
    quarry snapshot diff "$R/own" "$time" | grep -E '^M - +9 +7 text$'
    quarry snapshot restore "$R/own" --at "$time" text --to "$R/copy"
    test "$(quarry cat "$R/copy/text")" = finished
    quarry backup create "$R/own" repo
    quarry backup create --at "$time" "$R/own" repo
    test "$(quarry backup restore repo /text -)" = ruined
    test "$(quarry backup restore --at "$time" repo /text -)" = finished
    fails 'the oldest was taken' quarry backup restore --at 2d repo out
    fails 'not a backup id' quarry backup restore repo:2026-11-20 out
    quarry snapshot delete "$R" above
    quarry backup create "$R/copy" repo
    test "$(quarry backup restore --directory "$R/own/" repo /text -)" = ruined
}

a_rollback_asks_only_on_a_terminal() {
    quarry snapshot create "$R" empty
    echo new | quarry put - "$R/new"
    quarry snapshot restore "$R" --at empty --dry-run | grep '^- .* new$'
    exits 1 script -qec "$QUARRY snapshot restore $R --at empty" asked <<<n
    grep '1 to delete' asked
    quarry stat "$R/new"
    exits 0 quarry snapshot restore "$R" --at empty </dev/null
    grep "from snapshot 'empty'" said
    exits 1 quarry stat "$R/new"
}

an_incomplete_backup_says_so_at_the_restore() {
    add_owner ines 4101
    for name in ledger ledger2; do echo monday | owner put - "$R/$name"; done
    owner backup init repo
    owner backup create "$R" repo
    echo tuesday | quarry put - "$R/next"
    quarry chmod 600 "$R/next"
    quarry mv "$R/next" "$R/ledger"
    exits 3 owner backup create "$R" repo
    quarry backup prune --keep last=1 repo
    test "$(quarry backup list repo | awk 'NR > 1 {printf "%d", /INCOMPLETE/}')" = 01
    exits 3 quarry backup restore repo out
    grep 'ledger is missing or outdated' said
    test "$(cat out/ledger)" = monday
    exits 0 quarry backup restore repo /ledger2 -
    quarry chmod 644 "$R/ledger"
    owner backup create "$R" repo
    test "$(quarry backup restore repo /ledger -)" = tuesday
}

no_restore_opens_a_private_directory() {
    umask 022
    mkdir -p src/deep/{staff,unfinished}
    echo form >src/deep/staff/form
    back_up
    chmod 700 src/deep/staff
    chmod 600 src/deep/staff/form
    chmod 1700 src/deep/unfinished
    exits 0 quarry backup restore repo src
    grep 'staff: has become more private' said
    test "$(stat -c %a src/deep/* src/deep/staff/form | xargs)" = '700 755 644'
    grep 'form: gets its saved permissions back' said

    local staff=$R/src/deep/staff
    quarry snapshot create "$R" open
    for words in "backup restore repo quarry://$R/src" "snapshot restore $R --at open"; do
        read -ra restore <<<"quarry $words"
        quarry chmod 700 "$staff"
        quarry rm "$staff/form"
        exits 0 "${restore[@]}"
        grep 'staff: has become more private' said
        test "$(mode_of "$staff") $(quarry cat "$staff/form")" = 'drwx------ form'
        "${restore[@]}" --reopen
        test "$(mode_of "$staff")" = drwxr-xr-x
    done
}

a_schedule_reports_its_target_patterns_and_replaced_directory() {
    quarry mkdir "$R/data"
    echo text | quarry put - "$R/data/file"
    local add=(quarry schedule add "$R/data" --every 365d)
    fails 'makes no exception' "${add[@]}" --backup "$PWD/repo" --exclude '*' --exclude '!file'
    exits 0 "${add[@]}" --backup "$PWD/repo" --exclude '*'
    grep 'cannot use the target.*no repository' said
    fails 'different retention rule' "${add[@]}" --backup "$PWD//repo/" --exclude '*' --keep-backups 1d
    quarry backup init repo
    quarry schedule run "$R/data"
    eventually status_has 'the backup has no files'
    quarry backup list repo | grep 'INCOMPLETE; warning: the backup has no files'
    quarry schedule set "$R/data" --exclude '*.o'
    quarry schedule run "$R/data"
    eventually status_lacks "$R"
    test "$(quarry backup restore repo /file -)" = text

    quarry mv "$R/data" "$R/old"
    quarry ln -s "..$R/old" "$R/data"
    status_lacks "$R"
    quarry rm "$R/data"
    quarry ln -s . "$R/data"
    status_has "$R/data was replaced"
    quarry rm "$R/data"
    quarry mkdir "$R/data"
    status_has "$R/data was replaced"
    # This releases the snapshot of the old directory.
    quarry backup create "$R/data" repo
    quarry schedule set "$R/old"
    status_lacks "$R"
    quarry policy set "$R" undelete=0
    quarry rm -r --snapshots "$R/old"
    status_lacks "$R"
    quarry mkdir "$R/old"
    status_has "quarry schedule remove $R/old"
    quarry schedule remove "$R/old"
    status_lacks "$R"
}

an_owner_cannot_end_or_displace_the_admins_backups() {
    add_owner olga 4102
    quarry backup init repo
    quarry schedule add "$R" --every 365d --keep last=1 --backup "$PWD/repo" --keep-backups last=1
    for change in pause remove set; do fails 'only an admin' owner schedule "$change" "$R"; done
    local names=()
    for user in quarry owner owner; do
        "$user" schedule run "$R"
        names+=("$(quarry snapshot list "$R" | awk 'END {print $1}')")
        eventually has_backup_of "${names[-1]}"
        [ "$user" = owner ] || owner snapshot rename "$R" "${names[0]}" mine
    done
    eventually exits 1 has_backup_of "${names[1]}"
    has_backup_of "${names[0]}"
    quarry ls --at mine "$R"
}
