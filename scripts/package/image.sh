#!/usr/bin/env bash
# Builds the container image from a binary and this machine's libraries. It downloads no base image.
#
#   scripts/package/image.sh BINARY [NAME]    default name: localhost/quarry:VERSION
set -euo pipefail
here=$(realpath "$(dirname "$0")/../..")
# shellcheck source=scripts/env.sh
. "$here/scripts/env.sh"

if [ $# -lt 1 ] || [ $# -gt 2 ] || ! [ -x "$1" ]; then
  echo "usage: $0 BINARY [NAME], where BINARY is the result of scripts/build-dist.sh" >&2
  exit 2
fi
binary=$(realpath "$1")
name=${2:-localhost/quarry:$("$binary" --version | cut -d' ' -f2)}
quarry_install buildah busybox-static curl ca-certificates tzdata util-linux

context=$(mktemp -d)
trap 'rm -rf "$context"' EXIT
root=$context/root
umask 022
# Platforms that choose the uid give it the group 0.
install -d -m 775 "$context/state/data"
install -d -m 1777 "$root/tmp"
install -D "$binary" "$root/bin/quarry"
install /bin/busybox /usr/bin/{curl,flock} "$here"/packaging/container/*.sh "$root/bin"
for applet in $(busybox --list); do [ -e "$root/bin/$applet" ] || ln -s busybox "$root/bin/$applet"; done
# The HDFS gateway loads GSSAPI at run time. It is among the libraries of curl.
mapfile -t libraries < <(ldd "$root"/bin/{quarry,curl,flock} | grep -oP '\s\K/\S+' | sort -u)
# The image has no ld.so.cache, so its loader would not find a library in a directory such as that of a newer GCC.
standard=$(printf '%s\n' "${libraries[@]}" | grep -oP '.*(?=/libc\.so)')
for file in "${libraries[@]}"; do
  case $file in
    */ld-linux*) install -D "$file" "$root$file" ;;
    *) install -D "$file" "$root$standard/${file##*/}" ;;
  esac
done
mkdir -p "$root"/{etc/ssl/certs,usr/share/doc/quarry}
cat /usr/share/ca-certificates/mozilla/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
cp -r /usr/share/{zoneinfo,common-licenses} "$root/usr/share"
cp "$here/LICENSE" "$root/usr/share/doc/quarry"
# No package owns the libgcc of a newer GCC, but Debian's has the same licence.
mapfile -t owners < <(dpkg -S "${libraries[@]/#/*}" 2>/dev/null | cut -d: -f1 | sort -u)
for package in busybox-static curl util-linux ca-certificates libgcc-s1 "${owners[@]}"; do
  [ ! -e "/usr/share/doc/$package/copyright" ] || install -D -m 644 {,"$root"}"/usr/share/doc/$package/copyright"
done
printf '%s\n' root:x:0:0::/tmp:/bin/sh quarry:x:10000:10000::/tmp:/bin/sh >"$root/etc/passwd"
printf '%s\n' root:x:0: quarry:x:10000: >"$root/etc/group"

buildah build --quiet --pull-never --isolation chroot --file "$here/packaging/container/Containerfile" --tag "$name" "$context" >&2
echo "$name"
