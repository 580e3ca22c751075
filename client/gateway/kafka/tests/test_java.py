"""Kafka's own client, from the Trino installation in `$TRINO`."""

import os
import subprocess
from pathlib import Path


def test_it_produces_consumes_and_administers(gateway):
    prefix = Path(os.environ["TRINO"])
    jars = next(prefix.glob("**/plugin/kafka")) / "*"
    source = Path(__file__).with_name("JavaClient.java")
    subprocess.run([prefix / "bin/java", "-ea", "-cp", jars, source, gateway.address], check=True, timeout=600)
