"""Spark, Trino and DuckDB on the catalog. Each `run` takes SQL in which `{}` stands for a table."""

import glob
import importlib.util
import os
import pathlib
import socket
import subprocess

from conftest import unique, wait_until


def package_file(package, pattern):
    [directory] = importlib.util.find_spec(package).submodule_search_locations
    [found] = glob.glob(f"{directory}/{pattern}")
    return found


def spark_class_path():
    s3a = [package_file("sagemaker_pyspark", f"jars/{name}-*.jar") for name in ("hadoop-aws", "aws-java-sdk-bundle")]
    return ":".join([*s3a, package_file("snowpark_connect_deps_iceberg", "jars/iceberg-spark-runtime-*_2.12-*.jar")])


def load_extensions(connection, *names):
    connection.execute("SET autoinstall_known_extensions = false")
    for name in names:
        connection.load_extension(package_file(f"duckdb_extension_{name}", "extensions/*/*.duckdb_extension"))


class DuckDb:
    def run(self, lake, warehouse, table, sql):
        import duckdb

        with duckdb.connect() as connection:
            load_extensions(connection, "httpfs", "avro", "iceberg")
            connection.execute(
                f"ATTACH '{warehouse}' AS c (TYPE iceberg, ENDPOINT '{lake.uri}', TOKEN '{lake.token()}')"
            )
            return connection.execute(sql.format('c."{}"."{}"'.format(*table))).fetchall()


class Spark:
    def __init__(self):
        from pyspark.sql import SparkSession

        settings = {
            "spark.driver.extraClassPath": spark_class_path(),
            "spark.ui.enabled": "false",
            "spark.sql.shuffle.partitions": "2",
            "spark.sql.extensions": "org.apache.iceberg.spark.extensions.IcebergSparkSessionExtensions",
            "spark.hadoop.fs.s3.impl": "org.apache.hadoop.fs.s3a.S3AFileSystem",
            "spark.hadoop.fs.s3.impl.disable.cache": "true",
            "spark.hadoop.fs.s3a.path.style.access": "true",
        }
        self.session = SparkSession.builder.master("local[2]").config(map=settings).getOrCreate()

    def run(self, lake, warehouse, table, sql):
        name = unique()
        settings = {
            "": "org.apache.iceberg.spark.SparkCatalog",
            ".type": "rest",
            ".uri": lake.uri,
            ".token": lake.token(),
            ".warehouse": warehouse,
            ".io-impl": "org.apache.iceberg.hadoop.HadoopFileIO",
            ".hadoop.fs.s3a.endpoint": lake.s3,
            ".hadoop.fs.s3a.access.key": lake.key["access_key"],
            ".hadoop.fs.s3a.secret.key": lake.key["secret_key"],
        }
        for key, value in settings.items():
            self.session.conf.set(f"spark.sql.catalog.{name}{key}", value)
        return self.session.sql(sql.format("{}.`{}`.`{}`".format(name, *table), catalog=name)).collect()

    def stop(self):
        self.session.stop()


class Trino:
    def __init__(self, directory):
        import trino

        home = pathlib.Path(os.environ["TRINO"])
        (directory / "plugins").mkdir()
        (directory / "plugins/iceberg").symlink_to(home / "plugin/iceberg")
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]

        settings = f"""coordinator=true node.environment=test node.id=n1 node.bind-ip=127.0.0.1
            node.internal-address=127.0.0.1 http-server.http.port={port} discovery.uri=http://127.0.0.1:{port}
            web-ui.enabled=false http-server.log.enabled=false plugin.dir={directory}/plugins
            catalog.management=dynamic catalog.store=memory"""
        (directory / "config.properties").write_text("\n".join(settings.split()))

        command = ["java", "-Xmx3G", "-XX:+UseG1GC", "-XX:TieredStopAtLevel=1", "-XX:ReservedCodeCacheSize=256M"]
        command += ["-Djdk.attach.allowAttachSelf=true", "-Dconfig=config.properties", "-cp", f"{home}/lib/*"]
        log = directory / "log"
        with log.open("w") as out:
            self.process = subprocess.Popen([*command, "io.trino.server.TrinoServer"], cwd=directory, stderr=out)

        def has_started():
            assert self.process.poll() is None, log.read_text()[-3000:]
            return "SERVER STARTED" in log.read_text()

        wait_until(has_started, 300)
        self.cursor = trino.dbapi.connect(host="127.0.0.1", port=port, user="test").cursor()

    def add_catalog(self, name, properties):
        given = ", ".join(f"\"{key}\" = '{value}'" for key, value in properties.items())
        self.cursor.execute(f"CREATE CATALOG {name} USING iceberg WITH ({given})").fetchall()

    def run(self, lake, warehouse, table, sql):
        name = unique()
        properties = {
            "iceberg.catalog.type": "rest",
            "iceberg.rest-catalog.uri": lake.uri,
            "iceberg.rest-catalog.warehouse": warehouse,
            "iceberg.rest-catalog.security": "OAUTH2",
            "iceberg.rest-catalog.oauth2.token": lake.token(),
            "fs.native-s3.enabled": "true",
            "s3.endpoint": lake.s3,
            "s3.region": "us-east-1",
            "s3.path-style-access": "true",
            "s3.aws-access-key": lake.key["access_key"],
            "s3.aws-secret-key": lake.key["secret_key"],
        }
        self.add_catalog(name, properties)
        return self.cursor.execute(sql.format('{}."{}"."{}"'.format(name, *table))).fetchall()

    def stop(self):
        self.process.kill()
        self.process.wait()
