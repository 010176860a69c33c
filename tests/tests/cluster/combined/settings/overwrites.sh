# shellcheck shell=bash
as() { QUARRY_CLUSTER=$1.toml quarry "${@:2}"; }
access() { quarry stat -c '%a %u %g' "$1" && quarry acl get "$1"; }

for user in owner writer other; do quarry user add $user --out $user.toml; done
quarry mkdir --shard 1 /here
quarry mkdir --shard 2 /there
quarry chmod 777 /here /there
echo inline >short
seq 2000 >long
quarry put short long /here
echo 'put - /here/f' >script

piped() { as "$1" put - /here/f <"$2"; }
copied() { as "$1" cp "/here/$2" /here/f; }
committed() { as "$1" txn script <"$2"; }

# A file that was moved in stays in its shard, so its replacement is a transaction.
for origin in here there; do
  for how in piped copied committed; do
    for contents in short long; do
      echo "$how $contents over a file from /$origin" >&2
      (umask 077 && as owner touch /$origin/old)
      as owner acl set user:writer:rw /$origin/old
      as owner mv /$origin/old /here/f
      before=$(access /here/f)
      $how writer $contents
      is "$before" access /here/f
      is "$(<$contents)" as owner cat /here/f
    done
  done
done
exits 1 "/here/f" piped other short
is "$(<long)" quarry cat /here/f

# The default ACL of the directory applies only to new files.
(umask 027 && as owner touch /here/plain)
quarry acl set default:user:other:r /here
before=$(access /here/plain)
quarry put - /here/plain <long
is "$before" access /here/plain

# These copy the permissions of their source.
quarry cp -p /here/short /here/plain
is 644 quarry stat -c %a /here/plain
chmod 600 short
quarry put short /here/plain
is 600 quarry stat -c %a /here/plain
