#!/usr/bin/env bash
# Builds a Debian package and a tarball, and prints their paths.
#
#   scripts/package.sh [--arch ARCH] [--binary FILE] [--out DIR]
#
#   --arch ARCH     Debian's name of the architecture (default: this machine's). An amd64 machine also builds for arm64.
#   --binary FILE   package this binary instead of building one with scripts/build-dist.sh
#   --out DIR       write the two files here (default: ~/.cache/quarry/packages)
#
# DEBFULLNAME and DEBEMAIL name the package's maintainer, and SOURCE_DATE_EPOCH replaces the time of the last commit.
set -euo pipefail
umask 022
usage() { sed -n '2,/^set /s/^# \?//p' "${BASH_SOURCE[0]}" >&2 && exit "$1"; }
fail() { echo "package: $*" >&2 && exit 1; }

architecture='' binary='' out=''
while [ $# -gt 0 ]; do
  case $1 in
    --arch=* | --binary=* | --out=*) set -- "${1%%=*}" "${1#*=}" "${@:2}" && continue ;;
    --arch) architecture=${2:?--arch needs an architecture} ;;
    --binary) binary=$(realpath -m -- "${2:?--binary needs a file}") ;;
    --out) out=$(realpath -m -- "${2:?--out needs a directory}") ;;
    -h | --help) usage 0 ;;
    *) usage 2 ;;
  esac
  shift 2
done
cd "$(dirname "$0")/.."
# shellcheck source=scripts/env.sh
. scripts/env.sh
out=${out:-$quarry_cache/packages}
architecture=${architecture:-$(dpkg --print-architecture)}

# Debian has an unrelated package named quarry, with which apt would replace ours.
name=quarry-fs

run() { "${quarry_emulator[@]}" "$@"; }

# Installs what both formats contain into the directory $1, for a system on which it will be the prefix $2.
install_tree() {
  local tree=$1 prefix=$2 unit
  mkdir -p "$tree"/{bin,lib/systemd/system,share/{man/man8,doc/$name,quarry}}
  install "$work/quarry" "$tree/bin/quarry"
  # Debuggers and the binary's own backtraces look for the symbol file in these two places.
  local symbols=bin/.debug
  [ "$prefix" != /usr ] || symbols=lib/debug/usr/bin
  install -D -m 644 "$work/quarry.debug" "$tree/$symbols/quarry.debug"
  for unit in packaging/systemd/*.service; do
    sed "s|=/usr/bin/quarry |=$prefix/bin/quarry |" "$unit" >"$tree/lib/systemd/system/${unit##*/}"
  done
  install -D -m 644 packaging/systemd/sysusers.conf "$tree/lib/sysusers.d/quarry.conf"
  install -D -m 644 packaging/systemd/sysctl.conf "$tree/lib/sysctl.d/30-quarry.conf"

  run "$work/quarry" man-pages "$tree/share/man/man1" >/dev/null
  install -m 644 packaging/man/mount.quarry.8 "$tree/share/man/man8"
  gzip -9nr "$tree/share/man"
  ln -s mount.quarry.8.gz "$tree/share/man/man8/mount.fuse.quarry.8.gz"
  ln -s mount.quarry.8.gz "$tree/share/man/man8/umount.fuse.quarry.8.gz"

  local zsh=site-functions
  [ "$prefix" != /usr ] || zsh=vendor-completions
  completions bash "$tree/share/bash-completion/completions/quarry"
  completions zsh "$tree/share/zsh/$zsh/_quarry"
  completions fish "$tree/share/fish/vendor_completions.d/quarry.fish"

  cp -r --no-preserve=mode packaging/prometheus packaging/grafana "$tree/share/quarry"
  rm "$tree/share/quarry/prometheus/alerts.test.yml"
  cp -r --no-preserve=mode README.md docs "$tree/share/doc/$name"
  gzip -9n <"$work/licences" >"$tree/share/doc/$name/third-party-licences.gz"
}

completions() { run "$work/quarry" completions "$1" | install -D -m 644 /dev/stdin "$2"; }

# Prints the Debian packages of the shared libraries that the binary needs. The cross compiler's copies have other names.
libraries() {
  # These come before the directories of ld.so.conf, where a newer GCC has a libgcc that no package owns.
  local directories=("-l/usr/$system/lib" "-l/lib/$system")
  : >"$work/debian/control"
  (cd "$work" && DEB_HOST_ARCH=$architecture dpkg-shlibdeps --warnings=0 "${directories[@]}" -O "debian/$name/usr/bin/quarry") |
    sed -n 's/-arm64-cross\|:arm64//g; s/^shlibs:Depends=//p'
}

build_deb() {
  local root=$work/debian/$name helper depends
  local maintainer="${DEBFULLNAME:-Quarry maintainers} <${DEBEMAIL:-maintainers@quarry.example}>"
  local doc=$root/usr/share/doc/$name
  install_tree "$root/usr" /usr
  mkdir -p "$root"/{DEBIAN,sbin,lib}
  # Debian 12 wants units and mount helpers outside /usr.
  mv "$root/usr/lib/systemd" "$root/lib"
  for helper in mount.quarry mount.fuse.quarry umount.fuse.quarry; do ln -s /usr/bin/quarry "$root/sbin/$helper"; done
  install -m 644 packaging/debian/copyright "$doc"
  install -D -m 644 packaging/debian/lintian-overrides "$root/usr/share/lintian/overrides/$name"
  printf '%s (%s) unstable; urgency=medium\n\n  * Quarry %s. See docs/operate/upgrading.md.\n\n -- %s  %s\n' \
    "$name" "$version" "$version" "$maintainer" "$(date -uR -d "@$SOURCE_DATE_EPOCH")" | gzip -9n >"$doc/changelog.gz"

  depends=$(libraries)
  {
    echo "Package: $name"
    echo "Version: $version"
    echo "Architecture: $architecture"
    echo "Maintainer: $maintainer"
    echo "Installed-Size: $(du -sk --apparent-size "$root" | cut -f1)"
    echo "Depends: $depends, systemd | systemd-standalone-sysusers | systemd-sysusers"
    cat packaging/debian/control
  } >"$root/DEBIAN/control"
  install packaging/debian/{postinst,prerm,postrm} "$root/DEBIAN"
  (cd "$root" && find lib usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum >DEBIAN/md5sums)
  dpkg-deb --root-owner-group --build "$root" "$1" >/dev/null
}

build_tarball() {
  local top=quarry-$version
  install_tree "$work/$top" /usr/local
  install -m 644 LICENSE "$work/$top/share/doc/$name"
  tar --create --gzip --file "$1" --directory "$work" --sort=name --mtime="@$SOURCE_DATE_EPOCH" \
    --owner=0 --group=0 --numeric-owner "$top"
}

quarry_target "$architecture"
quarry_install binutils dpkg-dev python3
quarry_rust
if [ -z "$binary" ]; then
  binary=$(scripts/build-dist.sh --arch "$architecture")
  scripts/package/check-binary.sh "$binary"
fi
{ [ -f "$binary" ] && [ -x "$binary" ]; } || fail "$binary is not an executable file"
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
[ "$(run "$binary" --version)" = "quarry $version" ] ||
  fail "$binary is not quarry $version, the version of this checkout, for $architecture"
for command in 'cluster install' 'gateway hdfs' mount; do
  # shellcheck disable=SC2086
  run "$binary" help $command >/dev/null 2>&1 || fail "$binary lacks 'quarry $command': build it with the default features"
done
system=$(dpkg-architecture --host-arch "$architecture" --query DEB_HOST_GNU_TYPE 2>/dev/null)
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "${QUARRY_CHECKOUT:-.}" log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH

mkdir -p "$out"
work=$(mktemp -d "$out/.work.XXXXXX")
trap 'rm -rf "$work"' EXIT
"$system-strip" --remove-section=.comment --remove-section=.note -o "$work/quarry" "$binary"
"$system-objcopy" --only-keep-debug "$binary" "$work/quarry.debug"
"$system-objcopy" --add-gnu-debuglink="$work/quarry.debug" "$work/quarry"
cargo metadata --locked --format-version 1 --filter-platform "${CARGO_BUILD_TARGET:-$(rustc --print host-tuple)}" |
  python3 scripts/package/licences.py >"$work/licences"

deb=${name}_${version}_$architecture.deb tarball=quarry-$version-linux-${system%%-*}.tar.gz
build_deb "$work/$deb"
build_tarball "$work/$tarball"
mv "$work/$deb" "$work/$tarball" "$out"
printf '%s\n' "$out/$deb" "$out/$tarball"
