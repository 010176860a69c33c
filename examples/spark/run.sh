#!/usr/bin/env bash
# Counts words with Spark: examples/spark/run.sh [--fs hdfs://ADDRESS] [FILE...]
set -euo pipefail
# shellcheck source=examples/common.sh
. "$(dirname "$0")/../common.sh"

SPARK_HOME=${SPARK_HOME:-$("$root/scripts/setup/pyspark.sh")}
export SPARK_HOME SPARK_LOCAL_IP=127.0.0.1
cd "$scratch"
"$SPARK_HOME/bin/spark-submit" --master 'local[2]' --conf spark.hadoop.fs.defaultFS="$fs" \
  --conf spark.ui.enabled=false --conf spark.log.level=WARN \
  "$root/examples/spark/word_count.py" "/tmp/$(basename "$scratch")" "${inputs[@]}"
