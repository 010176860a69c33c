#!/usr/bin/env bash
# Counts words with MapReduce: examples/mapreduce/run.sh [--fs hdfs://ADDRESS] [FILE...]
set -euo pipefail
# shellcheck source=examples/common.sh
. "$(dirname "$0")/../common.sh"

classpath=$("$root/scripts/hadoop.sh" classpath)
javac -proc:none -cp "$classpath" -d "$scratch/classes" "$root/examples/mapreduce/WordCount.java"
jar cf "$scratch/wordcount.jar" -C "$scratch/classes" .
HADOOP_CLASSPATH=$scratch/wordcount.jar "$root/scripts/hadoop.sh" run WordCount -fs "$fs" \
  -D hadoop.tmp.dir="$scratch" -D mapreduce.jobtracker.staging.root.dir="$scratch/staging" \
  "/tmp/$(basename "$scratch")" "${inputs[@]}"
