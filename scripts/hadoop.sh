#!/usr/bin/env bash
# Installs Hadoop for the tests and examples of the HDFS gateway, and runs its programs.
#
#   scripts/hadoop.sh install                       the jars of tests/hdfs/pom.xml, once per machine
#   scripts/hadoop.sh clients                       the Go and Rust HDFS clients; prints the folder of their programs
#   scripts/hadoop.sh classpath                     prints the class path
#   scripts/hadoop.sh run [-JVM_OPTION...] CLASS [ARGUMENT...]
#   scripts/hadoop.sh dfs ARGUMENT...               as `hdfs dfs`
#   scripts/hadoop.sh --for APPLICATION COMMAND...  install, classpath or run, with the jars and sources of
#                                                   tests/hdfs/applications/APPLICATION instead
#
# Each command installs what it lacks, and needs no network afterwards. The Java sources in tests/hdfs are compiled
# once per change. HADOOP_CONF_DIR and HADOOP_CLASSPATH work as in Hadoop. HADOOP_OPTS replaces the default options of
# the JVM, which suit short runs, and HADOOP_LOG_LEVEL (WARN) selects what is logged to standard error.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
# shellcheck source=scripts/env.sh
. "$root/scripts/env.sh"
settings=("$root"/tests/hdfs/{core-site.xml,log4j.properties})
sources=$root/tests/hdfs
cache=$quarry_cache/hadoop
# An application has its own class path, because it needs other releases of Hadoop and its libraries.
application=
if [ "${1-}" = --for ]; then
  application=${2-}
  sources+=/applications/$application
  if [ ! -e "$sources/pom.xml" ]; then
    echo "unknown application '$application': expected a folder in tests/hdfs/applications" >&2
    exit 2
  fi
  shift 2
fi

# A name for the contents of these files.
digest() { cat "$@" | sha256sum | cut -c1-16; }

# once FOLDER FUNCTION: the function fills the folder, unless an earlier call has finished that.
once() {
  [ ! -e "$1/done" ] || return 0
  mkdir -p "$cache"
  (
    flock 9
    [ ! -e "$1/done" ] || exit 0
    rm -rf "$1"
    mkdir "$1"
    "$2" "$1" >&2 9>&-
    touch "$1/done"
  ) 9>"$1.lock"
}

download_jars() {
  echo "installing ${application:-Hadoop}, once for this machine"
  quarry_require javac
  quarry_require mvn
  mvn --batch-mode --quiet --file "$sources/pom.xml" -DoutputDirectory="$1" \
    org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies
  [ -z "$application" ] || return 0
  # The rest of this jar would shadow resources of the others.
  (cd "$1" && jar xf hadoop-hdfs-*-test-sources.jar contract/hdfs.xml && rm hadoop-hdfs-*-test-sources.jar &&
    jar cf hdfs-contract-options.jar contract && rm -r contract)
}

compile_classes() {
  javac -J-XX:TieredStopAtLevel=1 -J-XX:+UseSerialGC --release 25 -proc:none -cp "$jars/*" -d "$1" "$sources"/*.java
  cp "${settings[@]}" "$1"
}

build_clients() {
  echo "installing the Go and Rust HDFS clients, once for this machine"
  quarry_require python3
  python3 -m venv "$1"
  "$1/bin/pip" install --quiet --disable-pip-version-check 'hdfs-native==0.14.7'
  quarry_require go
  GOBIN=$1/bin go install github.com/colinmarc/hdfs/v2/cmd/hdfs@v2.9.0
}

# Sets $classpath.
install() {
  jars=$cache/jars-$(digest "$sources/pom.xml")
  once "$jars" download_jars
  classes=$cache/classes-$(digest "$sources/pom.xml" "${settings[@]}" "$sources"/*.java)
  once "$classes" compile_classes
  classpath="${HADOOP_CONF_DIR:+$HADOOP_CONF_DIR:}$classes:$jars/*${HADOOP_CLASSPATH:+:$HADOOP_CLASSPATH}"
}

run() {
  local options
  read -ra options <<<"${HADOOP_OPTS--XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData -Xmx1g}"
  install
  exec java "${options[@]}" --add-opens java.base/java.lang=ALL-UNNAMED -Dlog.level="${HADOOP_LOG_LEVEL:-WARN}" \
    -cp "$classpath" "$@"
}

case ${1-} in
  install) install ;;
  clients)
    once "$cache/clients-1" build_clients
    echo "$cache/clients-1/bin"
    ;;
  classpath)
    install
    echo "$classpath"
    ;;
  run) run "${@:2}" ;;
  dfs) run org.apache.hadoop.fs.FsShell "${@:2}" ;;
  *)
    sed -n '2,/^set /s/^# \?//p' "$0" >&2
    exit 2
    ;;
esac
