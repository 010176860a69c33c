"""Prints the number of lines in the text files of a directory: scan.py DIRECTORY."""

import sys

from pyspark.sql import SparkSession

spark = SparkSession.builder.getOrCreate()
print(spark.read.text(sys.argv[1]).count())
spark.stop()
