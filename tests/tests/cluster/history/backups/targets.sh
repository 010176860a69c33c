# shellcheck shell=bash
# Scenarios of targets.rs. Each function runs as root in an empty directory, with `set -e`. $QUARRY is the program, and
# $R is an empty directory of the cluster.

# Other users may have no access to the directory of the program.
exec 9<"$QUARRY"
quarry() { /proc/self/fd/9 "$@"; }

# Runs a command as the local user $1 with the supplementary group 5000 and a strict umask.
as() {
    local id=$1; shift
    (umask 077; setpriv --reuid "$id" --regid "$id" --groups 5000 /proc/self/fd/9 --cluster client.toml "$@")
}

# Runs a command that must fail with $1 in its error output.
fails() {
    local expected=$1; shift
    if "$@" 2>said; then return 1; fi
    grep -F -- "$expected" said || { cat said >&2; return 1; }
}

# Backs up the local directory `src` into the new repository `repo`.
back_up() {
    quarry put -r --owners src "$R/"
    quarry backup init "${1:-repo}"
    quarry backup create "$R/src" "${1:-repo}"
}

# Prints all metadata of a tree.
describe() (
    cd "$1" || return
    find . -printf '%p %y %m %U:%G %T@ %l\n' -type f -printf '%n %s\n' | sort
    find . -print0 | sort -z | xargs -0 getfattr -h -d -m - -e hex
)

mount_here() {
    mkdir disk
    trap 'umount -l disk' EXIT
    "$@" disk
}

install -m 644 "$QUARRY_CLUSTER" client.toml
chmod 777 .

other_contents_are_never_taken_for_restored() {
    mkdir -p src/dir elsewhere
    echo good >src/short
    head -c 100K /dev/urandom >src/long
    truncate -s 1T src/sparse
    back_up
    for to in out "quarry://$R/out"; do
        quarry backup restore repo "$to"
        quarry backup restore repo "$to"
    done
    quarry backup drill --scratch . repo
    for name in short long sparse; do
        printf 'BAD!' | dd of=out/$name conv=notrunc status=none
        touch -r src/$name out/$name
        quarry put out/$name "$R/out/$name"
    done
    rmdir out/dir
    ln -s ../elsewhere out/dir
    fails 'a symbolic link' quarry backup restore repo out
    [ "$(grep -c 'other contents' said)" = 3 ]
    fails 'other contents' quarry backup restore repo "quarry://$R/out"
    [ "$(grep -c 'other contents' said)" = 3 ]
}

metadata_is_exact_below_a_default_acl_and_a_setgid_directory() {
    mkdir -p src/dir share
    echo data | tee src/private src/program src/dir/listed
    ln src/private src/dir/second
    mkfifo src/pipe
    ln -s private src/link
    chown -h 1234:1234 src/program src/link
    chmod 640 src/private
    chmod 6755 src/program
    setfattr -n security.capability -v 0x0100000200200000000000000000000000000000 src/program
    setfattr -n trusted.note -v x src/dir
    setfacl -m u:77:r src/dir/listed
    back_up
    chgrp 4242 share
    chmod 2775 share
    setfacl -d -m u:4242:rwx share
    quarry put -r --owners share "$R/"
    quarry backup restore repo share/out
    diff <(describe src) <(describe share/out)
    quarry backup restore repo "quarry://$R/share/out"
    quarry get -r --owners "$R/share/out" back
    diff <(describe src) <(describe back)

    fails 'instead of 1234:1234' setpriv --bounding-set -chown /proc/self/fd/9 backup restore repo unowned
    cmp src/program unowned/program
    [ ! -u unowned/program ]
}

an_ordinary_user_restores_read_only_trees_twice() {
    mkdir -p src/dir
    echo data | tee src/dir/file src/dir/closed src/top
    setfattr -n user.origin -v scanner src/dir/file src/dir src/dir/closed
    setfattr -n security.note -v x src/top
    chmod 444 src/dir/file
    chmod 0 src/dir/closed
    chmod 555 src/dir src
    back_up
    chmod -R a+rX repo
    quarry user add reader --uid 4001 --out reader.toml
    for round in first second; do
        as 4001 backup restore repo out 2>said
        grep 'only root can restore ownership' said
        quarry --cluster reader.toml backup restore repo quarry:///home/reader/out 2>said
        grep 'only an admin can restore ownership' said
        grep 'security.note' said
        quarry get -r /home/reader/out $round
        for copy in out $round; do
            diff -r src "$copy"
            [ "$(stat -c %a "$copy" "$copy/dir" "$copy"/dir/{file,closed} | xargs)" = '555 555 444 0' ]
            getfattr -n user.origin "$copy/dir" "$copy"/dir/{file,closed}
        done
        rm out/top out/dir/file
        quarry rm /home/reader/out/top /home/reader/out/dir/file
    done
}

one_file_is_restored_into_a_stream() {
    mkdir src
    head -c 100K /dev/urandom >src/file
    back_up
    for to in - /dev/stdout; do
        quarry backup restore repo /file $to | cmp - src/file
    done
    quarry backup restore repo /file /dev/null
    mkfifo pipe
    quarry backup restore repo /file pipe &
    cmp pipe src/file
    wait $!
    fails 'No space' quarry backup restore repo /file /dev/full
}

exfat_holds_a_repository_and_a_restore() {
    mkdir -p src/dir
    echo data >src/file
    ln src/file src/dir/second
    truncate -s 32M image
    mkfs.exfat image
    device=$(losetup -f --show image)
    mount_here mount.exfat-fuse "$device"
    losetup -d "$device"
    back_up disk/repo
    quarry backup verify --deep disk/repo
    for _ in 1 2; do
        quarry backup restore disk/repo disk/out 2>said
        grep 'not a hard link' said
        grep 'has mode' said
        diff -r src disk/out
    done

    quarry put src/file "$R/src/FILE"
    quarry mkdir "$R/src/DIR"
    quarry backup create "$R/src" disk/repo
    fails 'differs in case' quarry backup restore disk/repo disk/colliding
    [ "$(grep -c 'differs in case' said)" = 2 ]
    quarry backup prune --keep 1y --now disk/repo
}

a_full_or_read_only_repository_stays_usable() {
    mount_here mount -t tmpfs -o size=4M tmpfs
    quarry backup init disk/repo
    for _ in 1 2; do
        head -c 1M /dev/urandom >file
        quarry put file "$R/file"
        quarry backup create "$R" disk/repo
    done
    fails 'No space' dd if=/dev/zero of=disk/other bs=4K
    fails 'run the restore again' quarry backup restore disk/repo disk/out
    quarry put file "$R/more"
    # Failed backups must not use up the reserve.
    for _ in $(seq 9); do
        fails 'prune --now' quarry backup create "$R" disk/repo
        cat /dev/zero >>disk/other || true
    done
    quarry backup prune --keep 1y --now disk/repo
    [ "$(df -k --output=avail disk | tail -1)" -gt 900 ]

    mount -o remount,ro disk
    quarry backup verify --deep disk/repo
    quarry backup restore disk/repo out
    cmp file out/file
    fails 'mount it read-write' quarry backup prune --now disk/repo
}

root_and_a_group_do_not_lock_the_owner_out() {
    change() { head -c 1K /dev/urandom | quarry put - "$R/file"; }
    as 4002 backup init own
    change
    quarry backup create "$R" own
    quarry backup prune --keep 1y --now own
    [ -z "$(find own ! -user 4002)" ]
    as 4002 backup restore own out
    fails 'belongs to user 4002' setpriv --bounding-set -chown /proc/self/fd/9 backup create "$R" own

    install -d -m 2770 -g 5000 prepared
    as 4002 backup init prepared
    chgrp -R 5000 own
    chmod -R g+rwX own
    for repository in prepared own; do
        for user in 4003 4002; do
            change
            as $user backup create "$R" $repository
        done
        as 4003 backup prune --keep 1y --now $repository
        as 4002 backup verify --deep $repository
        [ -z "$(find $repository -perm /o=rwx)" ]
    done

    quarry user add keeper --uid 4002 --out keeper.toml
    keeper() { quarry --cluster keeper.toml backup "$@"; }
    keeper init quarry:///home/keeper/repo
    quarry backup create "$R" quarry:///home/keeper/repo
    keeper verify --deep quarry:///home/keeper/repo
    keeper prune --now quarry:///home/keeper/repo
}

a_repository_is_neither_backed_up_into_itself_nor_restored_over() {
    quarry mkdir "$R/data" "$R/data/sub"
    quarry ln -s "$R/data/sub" "$R/link"
    quarry backup init "quarry://$R/data/sub/repo"
    for spelling in link/repo ./data//sub/repo/ link/../sub/repo; do
        fails 'is inside' quarry backup create "$R/data" "quarry://$R/$spelling"
    done
    fails 'is inside' quarry backup create "$R/link" "quarry://$R/data/sub/repo"

    mkdir -p src/repo/packs
    echo data >src/repo/packs/file
    back_up
    quarry backup create "$R/src" "quarry://$R/link/repo"
    ln -s repo/backups link
    before=$(describe repo)
    for to in repo repo/new link/new .; do
        fails 'into the backup repository' quarry backup restore repo $to
    done
    [ "$(describe repo)" = "$before" ]
    for to in link/repo link/repo/backups/new link; do
        fails 'into the backup repository' quarry backup restore "quarry://$R/data/sub/repo" "quarry://$R/$to"
    done
}

names_that_look_remote_are_not_created_but_still_open() {
    # shellcheck disable=SC2088
    for name in ann@nas:backups '~/backups' 'C:\backups'; do
        fails "use ./" quarry backup init "$name"
        quarry backup init "./$name"
        quarry backup create "$R" "$name"
    done
    fails 'another machine' quarry backup restore ann@nas:backups nas:/restored
    # shellcheck disable=SC2088
    fails 'not expanded' quarry backup drill --scratch '~/scratch' ann@nas:backups
    fails 'unsupported location' quarry schedule add "$R" --every 1d --backup sftp://nas/backups
}

# Checks that a backup with these flags has what a sync copies.
matches_sync() {
    rm -rf synced out
    quarry backup create "$@" "$R/src" repo
    quarry sync "$@" "quarry://$R/src" synced
    quarry backup restore repo out
    diff -r synced out
}

incremental_backups_follow_patterns_renames_and_links() {
    mkdir -p src/{a,b}/deep/tmp src/cache/dir
    for name in {a,b}/deep/{tmp/f,x.o,keep.o} cache/dir/f; do echo "$name" >"src/$name"; done
    back_up
    quarry ln "$R/src/cache/dir/f" "$R/src/a/deep/link"
    printf '\xef\xbb\xbf/a/deep/tmp\r\n# comment\r\ncache/\r\n*.o\r\n' >patterns
    local flags=(--include keep.o --exclude-from patterns)
    quarry backup create --dry-run "${flags[@]}" "$R/src" repo >listed
    test "$(grep -c ^exclude listed)" = 4
    grep '4 files' listed
    test "$(quarry backup list repo | wc -l)" = 2
    matches_sync "${flags[@]}"
    fails "'- cache/'" quarry backup restore repo /cache nothing
    echo mine >out/mine.o
    quarry backup restore repo out
    test -f out/mine.o
    echo more | quarry append "$R/src/cache/dir/f"
    matches_sync "${flags[@]}"
    for move in a:c b:a cache/dir:dir c:cache/c; do
        quarry mv "$R/src/${move%:*}" "$R/src/${move#*:}"
        matches_sync "${flags[@]}"
    done
    quarry backup drill --scratch . repo | grep 'compared with its snapshot'
    matches_sync --exclude keep.o
    matches_sync
    quarry backup verify --deep repo
}

a_schedule_keeps_its_patterns() {
    mkdir src
    touch src/{keep.o,x.o}
    quarry put -r src "$R/"
    quarry backup init repo
    local add=(quarry schedule add "$R/src" --every 365d)
    fails 'need --backup' "${add[@]}" --exclude x
    echo '*.o' | "${add[@]}" --backup "$PWD/repo" --include keep.o --exclude-from -
    fails 'other patterns' "${add[@]}" --backup "$PWD/repo"
    quarry schedule list "$R/src" | grep -F "'+ keep.o', '- *.o'"
    quarry schedule run "$R/src"
    until quarry backup show repo / >listed; do sleep 0.2; done
    test "$(awk '/\.o$/ {print $NF}' listed)" = keep.o
}

find_lists_versions_after_a_change_of_password() {
    quarry backup init --new-key old repo
    for text in one three; do
        echo $text | quarry put - "$R/Scan[1].pdf"
        quarry backup create --password-file old "$R" repo
    done
    fails 'the same' quarry backup passwd --password-file old --new-password-file old repo
    quarry backup passwd --password-file old --new-key new repo
    quarry backup create --password-file new "$R" repo
    fails 'password is wrong' quarry backup list --password-file old repo
    rm repo/repository.toml
    fails 'password is wrong' quarry backup list --password-file old repo
    quarry backup find --password-file new -i repo 'scan[1].pdf' >found
    test "$(awk '/Scan/ {printf "%s:%s ", $2, $(NF - 3)}' found)" = '4:1 6:2 '
    quarry backup init plain
    fails 'not encrypted' quarry backup passwd --new-password-file new plain
}
