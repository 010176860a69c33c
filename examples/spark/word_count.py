"""Copies local files to DIRECTORY/input, counts their words into DIRECTORY/counts, and prints the ten most frequent.

Usage: spark-submit word_count.py DIRECTORY FILE...
"""

import sys
from pathlib import Path

from pyspark.sql import SparkSession, functions  # type: ignore[import-not-found, unused-ignore]


def main(directory: str, files: list[str]) -> None:
    spark = SparkSession.builder.appName("word count").getOrCreate()
    local = [(line,) for file in files for line in Path(file).read_text(errors="replace").splitlines()]
    spark.createDataFrame(local, "value string").write.text(f"{directory}/input")

    lines = spark.read.text(f"{directory}/input")
    words = lines.select(functions.explode(functions.split(functions.lower("value"), r"\P{L}+")).alias("word"))
    words.where("word != ''").groupBy("word").count().write.parquet(f"{directory}/counts")

    counts = spark.read.parquet(f"{directory}/counts")
    for word, count in counts.orderBy(functions.desc("count"), "word").take(10):
        print(f"{word}\t{count}")
    print(f"all counts are in {directory}/counts", file=sys.stderr)
    spark.stop()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
