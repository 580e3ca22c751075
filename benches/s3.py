"""A gateway's memory under 64 concurrent uploads, and the cost of a first page as a bucket grows.

Needs boto3, `weft` on the path, and a running cluster such as `weft dev`. It starts its own gateway on loopback.
"""

import json
import os
import re
import statistics
import subprocess
import time
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import boto3
import botocore.config

UPLOADS = 64


def weft(*args: str, stdin: str = "") -> str:
    return subprocess.run(["weft", *args], input=stdin, stdout=subprocess.PIPE, text=True, check=True).stdout


def memory(s3: Any, bucket: str, pid: int) -> None:
    body = os.urandom(32 << 20)
    with ThreadPoolExecutor(UPLOADS) as pool:
        list(pool.map(lambda n: s3.put_object(Bucket=bucket, Key=f"large/{n}", Body=body), range(UPLOADS)))
    peak_kib = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]
    print(f"{UPLOADS} concurrent uploads of 32 MiB: at most {int(peak_kib) >> 10} MiB")


def first_page(s3: Any, bucket: str) -> None:
    seconds: dict[int, list[float]] = {10_000: [], 100_000: []}
    for count in seconds:
        weft("table", "create", f"/{bucket}/{count}")
        rows = "".join(f'{{"id": "{n:06}"}}\n' for n in range(count))
        weft("table", "import", f"/{bucket}/{count}", "-", "--key", "id", stdin=rows)
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for _ in range(51):
        for count, times in seconds.items():
            # boto3 takes far longer to parse a page than the gateway takes to make it.
            url = s3.generate_presigned_url("list_objects_v2", {"Bucket": bucket, "Prefix": f"{count}/"})
            started = time.perf_counter()
            assert direct.open(url).read().count(b"<Key>") == 1000
            times.append(time.perf_counter() - started)
    few, many = (statistics.median(times) * 1000 for times in seconds.values())
    print(f"first page: {few:.1f} ms at 10,000 keys, {many:.1f} ms at 100,000: {many / few:.2f}")


def main() -> None:
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    key, bucket = json.loads(weft("key", "create", "--json")), f"bench-{uuid.uuid4().hex}"
    with subprocess.Popen(["weft", "gateway", "--s3", ":0"], stdout=subprocess.PIPE, text=True) as gateway:
        try:
            assert gateway.stdout
            s3 = boto3.client(
                "s3",
                endpoint_url=gateway.stdout.readline().split()[-1],
                region_name="us-east-1",
                aws_access_key_id=key["access_key"],
                aws_secret_access_key=key["secret_key"],
                config=botocore.config.Config(max_pool_connections=UPLOADS, signature_version="s3v4"),
            )
            weft("volume", "create", bucket)
            memory(s3, bucket, gateway.pid)
            first_page(s3, bucket)
        finally:
            gateway.terminate()
            weft("key", "revoke", key["access_key"])
    weft("volume", "delete", bucket, "--yes", "--now")


if __name__ == "__main__":
    main()
