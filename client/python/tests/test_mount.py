import os
import subprocess

from pyspark.sql import SparkSession

MOUNT = os.environ["MOUNT"]


def test_spark_reads_and_writes_partitioned_parquet(client, root):
    builder = SparkSession.builder.master("local[2]").config("spark.ui.enabled", "false")
    with builder.config("spark.driver.host", "127.0.0.1").getOrCreate() as spark:
        frame = spark.range(10_000).selectExpr("id", "id % 4 AS part")
        for mode in ["error", "overwrite"]:
            frame.write.partitionBy("part").parquet(f"file://{MOUNT}{root}/parts", mode=mode)
        client.datasets.publish(f"weft://{root}/parts", f"{root}/d")
        for path in ["parts", "d/@latest"]:
            total = spark.read.parquet(f"file://{MOUNT}{root}/{path}").groupBy().sum("id").first()[0]
            assert total == sum(range(10_000))


def test_r_reads_a_dataset_release(client, root, tmp_path):
    (tmp_path / "sales.csv").write_text("n\n1\n41\n")
    client.datasets.publish(tmp_path / "sales.csv", f"{root}/sales")
    script = f'cat(sum(read.csv("{MOUNT}{root}/sales/@latest/sales.csv")$n))'
    assert subprocess.check_output(["Rscript", "-e", script], text=True) == "42"
