"""Writes and reads partitioned Parquet, and restarts a streaming query from its checkpoint, under /spark."""

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

ROWS = 30_000
spark = SparkSession.builder.getOrCreate()


def rows(start, end):
    return spark.range(start, end, numPartitions=2).withColumn("day", F.col("id") % 3)


def check(frame, ids):
    found = tuple(frame.agg(F.count("id"), F.sum("id")).first())
    assert found == (len(ids), sum(ids)), found


def partitioned_parquet():
    table = "/spark/table"
    rows(0, ROWS).write.partitionBy("day").parquet(table)
    check(spark.read.parquet(table), range(ROWS))
    check(spark.read.parquet(table).where("day = 1"), range(1, ROWS, 3))

    # This replaces one partition by renaming, and must leave the others alone.
    writer = rows(0, 30).where("day = 1").write.partitionBy("day").mode("overwrite")
    writer.option("partitionOverwriteMode", "dynamic").parquet(table)
    check(spark.read.parquet(table), [n for n in range(ROWS) if n % 3 != 1 or n < 30])


def streaming_checkpoint():
    def run_query():
        source = spark.readStream.schema("id long, day long").parquet("/spark/source")
        writer = source.dropDuplicates(["id"]).writeStream.trigger(availableNow=True)
        query = writer.option("checkpointLocation", "/spark/checkpoint").start("/spark/sink")
        query.awaitTermination()
        return sum(progress["numInputRows"] for progress in query.recentProgress)

    rows(0, 100).write.parquet("/spark/source")
    assert run_query() == 100
    # The checkpoint knows which files were read, and its state store which ids were seen.
    rows(50, 200).write.mode("append").parquet("/spark/source")
    assert run_query() == 150
    check(spark.read.parquet("/spark/sink"), range(200))


partitioned_parquet()
streaming_checkpoint()
spark.stop()
