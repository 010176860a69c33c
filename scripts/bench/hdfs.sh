#!/usr/bin/env bash
# Runs the same Hadoop programs against Quarry and against HDFS, and prints a table of their rates.
#
#   scripts/bench/hdfs.sh QUARRY [MIB]     QUARRY: an optimized binary. MIB: the data per benchmark (1024, at least 16).
#
# Both systems have one metadata server and three data servers on this machine, keep three replicas under $TMPDIR
# (/var/tmp), and sync data and metadata before a close returns. They run one after the other. Jobs use Hadoop's local
# runner with four tasks at a time. NNBench handles 4 x MIB files. Run this with nothing else on the machine.
set -euo pipefail
scripts=$(cd "$(dirname "$0")/.." && pwd)
mib=${2:-1024}
if [ $# -gt 2 ] || ! [ -f "${1-}" ] || ! [ -x "$1" ] || ! [[ $mib =~ ^[1-9][0-9]*$ ]] || [ "$mib" -lt 16 ]; then
  sed -n '2,/^set /s/^# \?//p' "$0" >&2
  exit 2
fi
quarry=$(realpath "$1")
hadoop=$scripts/hadoop.sh
if [ -z "${QUARRY_BENCH_ISOLATED-}" ]; then
  "$hadoop" install
  QUARRY_BENCH_ISOLATED=1 exec "$scripts/gate/isolate.sh" "$0" "$@"
fi

tasks=4 streams=64 address=127.0.0.1:18020 server=
# NNBench's tasks start together at a given time, and fail if they are not ready by then.
lead_seconds=${QUARRY_BENCH_LEAD_SECONDS:-8}
scratch=$(mktemp -d "${TMPDIR:-/var/tmp}/quarry-bench.XXXXXX")
unset HADOOP_CONF_DIR HADOOP_TOKEN_FILE_LOCATION
export HADOOP_USER_NAME=hadoop HADOOP_OPTS=${HADOOP_OPTS--Xmx2g}
export XDG_CONFIG_HOME=$scratch/xdg QUARRY_CLUSTER=$scratch/quarry/client.toml
declare -A rate

stop_server() {
  [ -n "$server" ] || return 0
  kill "$server" 2>/dev/null || true
  wait "$server" || true
  server=
}
stop_quarry() { "$quarry" dev stop --dir "$scratch/quarry" >/dev/null; }
finish() {
  stop_server
  stop_quarry || true
  rm -rf "$scratch"
}
trap finish EXIT
cd "$scratch"

# fail MESSAGE LOG
fail() {
  tail -n 40 "$2" >&2
  echo "bench-hdfs: $1" >&2
  exit 1
}

# Starts a gateway or HDFS, and waits for its ready line.
start_server() {
  : >server.out
  "$@" >server.out 2>server.log &
  server=$!
  until grep -q ready server.out; do
    kill -0 "$server" 2>/dev/null || fail "$* did not start" server.log
    sleep 0.1
  done
}

start_gateway() {
  start_server "$quarry" --cluster gateway.toml gateway hdfs --listen $address --simple 127.0.0.1
}

# job CLASS ARGUMENT...
job() {
  echo "$system: ${1##*.} ${*:2}" >&2
  rm -f ./*_results.log
  "$hadoop" run "$1" -fs "hdfs://$address" -D dfs.replication=3 -D hadoop.tmp.dir="$scratch/local" \
    -D mapreduce.jobtracker.staging.root.dir="$scratch/staging" -D mapreduce.local.map.tasks.maximum=$tasks \
    -D mapreduce.local.reduce.tasks.maximum=$tasks -D mapreduce.client.completion.pollinterval=50 \
    -D mapreduce.client.progressmonitor.pollinterval=50 "${@:2}" >job.log 2>&1 || fail "$1 failed on $system" job.log
}

# Prints the number after a label in the last job's report.
reported() {
  sed -n "s|^ *$1.*: *\([0-9.]*\) *\$|\1|p" ./*_results.log | grep . || fail "the report has no '$1'" job.log
}

dfsio() {
  job org.apache.hadoop.fs.TestDFSIO "-$1" -nrFiles $tasks -size $((mib / tasks))MB
  rate[$system $1]=$(reported 'Throughput mb/sec')
}

nnbench() {
  job org.apache.hadoop.hdfs.NNBench -operation "$1" -maps $tasks -numberOfFiles "$mib" -bytesToWrite 1024 \
    -blockSize 1048576 -bytesPerChecksum 512 -replicationFactorPerFile 3 -readFileAfterOpen true \
    -startTime $(($(date +%s) + lead_seconds))
  [ "$(reported 'Successful file operations')" = $((tasks * mib)) ] ||
    fail "NNBench did not complete every operation; on a slow machine, raise QUARRY_BENCH_LEAD_SECONDS" ./*_results.log
  rate[$system $1]=$(awk -v files=$((tasks * mib)) -v ms="$(reported 'RAW DATA: Longest Map Time')" \
    'BEGIN { print files * 1000 / ms }')
}

terasort() {
  local examples=org.apache.hadoop.examples.terasort start
  job $examples.TeraGen -D mapreduce.job.maps=$tasks $((mib * 1048576 / 100)) /tera/in
  start=$(date +%s%3N)
  job $examples.TeraSort -D mapreduce.job.reduces=$tasks -D mapreduce.terasort.output.replication=3 /tera/in /tera/out
  rate[$system sort]=$(awk -v mib="$mib" -v ms=$(($(date +%s%3N) - start)) 'BEGIN { print mib * 1000 / ms }')
  job $examples.TeraValidate /tera/out /tera/report
  "$hadoop" dfs -cat "hdfs://$address/tera/report/part-r-00000" >"$system.report"
  if grep -qv '^checksum' "$system.report"; then fail "TeraValidate found errors on $system" "$system.report"; fi
}

measure() {
  system=$1
  dfsio write
  dfsio read
  # Both delete and rename use up the files. The second create_write is the one reported.
  for operation in create_write open_read delete create_write rename; do nnbench $operation; done
  terasort
}

start_server "$hadoop" run RealHdfs "$scratch/hdfs" "${address#*:}" 3 dfs.datanode.synconclose=true
measure HDFS
stop_server
rm -rf hdfs

"$quarry" dev --dir "$scratch/quarry" --processes --detach >/dev/null
"$quarry" user add hadoop --out hadoop.toml 2>job.log || fail "cannot add a user" job.log
"$quarry" user add hdfs-gateway --gateway --out gateway.toml 2>job.log || fail "cannot add a user" job.log
"$quarry" chown hadoop /
start_gateway
measure Quarry
cmp -s HDFS.report Quarry.report || fail "TeraSort's output has another checksum than on HDFS" Quarry.report

# A new process, so that the peak is that of the streams.
stop_server
start_gateway
stream_mib=$((mib / 16))
echo "Quarry: $streams streams of $stream_mib MiB" >&2
"$hadoop" run Streams "hdfs://$address/streams" $streams $stream_mib >job.log 2>&1 || fail "Streams failed" job.log
peak_mb=$(awk '/^VmHWM/ { printf "%.0f", $2 * 1024 / 1e6 }' "/proc/$server/status")

row() {
  awk -v name="$1" -v hdfs="${rate[HDFS $2]}" -v quarry="${rate[Quarry $2]}" \
    'BEGIN { printf "| %s | %.1f | %.1f | %.2f |\n", name, hdfs, quarry, quarry / hdfs }'
}
echo "$(nproc) cores of$(grep -m1 'model name' /proc/cpuinfo | cut -d: -f2), $mib MiB, $((tasks * mib)) files"
echo
echo "| Benchmark | HDFS | Quarry | Quarry / HDFS |"
echo "| --- | ---: | ---: | ---: |"
row "TestDFSIO write, MiB/s per task" write
row "TestDFSIO read, MiB/s per task" read
row "NNBench create, write 1 KiB and close, files/s" create_write
row "NNBench open and read, files/s" open_read
row "NNBench rename, files/s" rename
row "NNBench delete, files/s" delete
row "TeraSort with JVM start, MiB/s" sort
echo
echo "Peak resident memory of the gateway with $streams streams of $stream_mib MiB: $peak_mb MB"
