"""AWS CLI 2, and a page of another origin in Chromium."""

import functools
import http.server
import os
import shutil
import subprocess
import threading

from conftest import keys, read, weft
from playwright.sync_api import sync_playwright

UPLOAD = """async ({ form, put }) => {
    const file = new File([new Uint8Array(3_000_000).fill(7)], "scan.bin", { type: "application/x-scan" });
    const body = new FormData();
    Object.entries(form.fields).forEach(([name, value]) => body.append(name, value));
    body.append("file", file);

    const requests = [fetch(form.url, { method: "POST", body }), fetch(put, { method: "PUT", body: file })];
    const outcome = (response) => [response.status, response.headers.has("etag")];
    return Promise.all(requests.map((request) => request.then(outcome, () => "blocked")));
}"""


def test_the_aws_cli_copies_moves_syncs_and_removes_large_objects(s3, gateway, key, bucket, mounted, tmp_path):
    variables = {
        "AWS_ENDPOINT_URL": gateway.url,
        "AWS_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": key["access_key"],
        "AWS_SECRET_ACCESS_KEY": key["secret_key"],
        "AWS_EC2_METADATA_DISABLED": "true",
        "PYTHONPATH": "",
    }

    def aws(*args):
        command = [os.environ["AWS_CLI"], "s3", *args, "--only-show-errors"]
        subprocess.run(command, check=True, cwd=tmp_path, env=os.environ | variables)

    files = {"large": os.urandom(17 << 20), "a/b/small": b"small", "a/large": os.urandom(9 << 20)}
    (tmp_path / "in/a/b").mkdir(parents=True)
    for name, data in files.items():
        (tmp_path / "in" / name).write_bytes(data)
    weft("volume", "create", "raw_data")

    aws("sync", "in", "s3://raw_data/in")
    tagging = {"TagSet": [{"Key": "team", "Value": "risk"}]}
    s3.put_object_tagging(Bucket="raw_data", Key="in/large", Tagging=tagging)
    aws("cp", "s3://raw_data/in/large", "s3://raw_data/copy")
    aws("mv", "s3://raw_data/copy", f"s3://{bucket}/moved")
    aws("sync", "s3://raw_data/in", f"s3://{bucket}/synced")
    aws("cp", "--recursive", f"s3://{bucket}/synced", "out")

    assert {name: (tmp_path / "out" / name).read_bytes() for name in files} == files
    assert read(s3, bucket, "moved") == files["large"] and "copy" not in keys(s3, "raw_data")
    assert s3.get_object_tagging(Bucket=bucket, Key="moved")["TagSet"] == tagging["TagSet"]
    aws("rm", "--recursive", f"s3://{bucket}")
    assert os.listdir(mounted) == [".weft-uploads"]


def test_a_page_of_another_origin_uploads(s3, gateway, key, bucket, tmp_path):
    site = http.server.HTTPServer(
        ("127.0.0.1", 0), functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    )
    threading.Thread(target=site.serve_forever, daemon=True).start()
    origin = f"http://127.0.0.1:{site.server_port}"
    signer = gateway.client(key, signature_version="s3v4")
    urls = {
        "form": signer.generate_presigned_post(bucket, "posted/${filename}"),
        "put": signer.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "put"}),
    }

    offline = ["--disable-background-networking", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=offline).new_page()
        page.goto(origin)
        assert page.evaluate(UPLOAD, urls) == ["blocked", "blocked"] and "put" not in keys(s3, bucket)

        rule = {
            "AllowedOrigins": [origin],
            "AllowedMethods": ["PUT", "POST"],
            "AllowedHeaders": ["*"],
            "ExposeHeaders": ["ETag"],
        }
        s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [rule]})
        assert page.evaluate(UPLOAD, urls) == [[204, True], [200, True]]
    assert read(s3, bucket, "posted/scan.bin") == read(s3, bucket, "put") == b"\7" * 3_000_000
