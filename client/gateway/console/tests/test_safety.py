"""Users' text stays text, and nobody sees or changes more than with the command line."""

import http.client
import os
import struct
from pathlib import Path
from urllib.parse import quote, urlencode

import pytest
from conftest import Server, new_key, sh
from playwright.sync_api import expect
from test_pages import PAGES

MARKUP = "\"'><img src=x onerror=window.ran=1>"


def fetch(url, path, form=None, **headers):
    connection = http.client.HTTPConnection(url.removeprefix("http://"))
    headers["Content-Type"] = "application/x-www-form-urlencoded"
    connection.request("POST" if form else "GET", path, urlencode(form or {}), headers)
    response = connection.getresponse()
    return response.status, response.headers, response.read().decode()


def test_markup_runs_nothing(sign_in):
    script = """
        mkdir x; echo "$M" >"x/$M.txt"; printf '%s,b\\n%s,2\\n' "${M:1}" "${M:1}!" >x/a.csv
        printf '# %s\\n\\n%s [link](javascript:window.ran=1) ![](http://127.0.0.1:1/)\\n' "$M" "$M" >x/README.md
        weft model publish x /marked/x --tag "$M" -m "$M" --param "k=$M"
        weft stream create marked; echo "$M" | weft stream produce marked
        weft user add eve --uids 0
        weft policy create marked --read '!u:eve' --write p; weft policy attach marked /marked
        WEFT_CREDENTIAL=eve.credential weft access request /marked/x --reason "$M"
    """
    sh(script, M=MARKUP)
    page = sign_in("admin")
    files = [f"/files/marked/x/1/{name}" for name in ("", "a.csv", "README.md", quote(MARKUP) + ".txt", quote(MARKUP))]
    others = ["/catalog", "/catalog/marked/x", "/releases/marked/x", "/streams/marked", "/requests", "/audit"]
    for path in [*files, *others]:
        page.goto(path)
        expect(page.locator("main")).to_contain_text("<img src=x")
        assert page.locator("main img, main a[href^=javascript]").count() == 0 and not page.evaluate("window.ran")


def test_a_run_stays_text_and_is_hidden_by_a_policy(sign_in, mlflow):
    experiment = mlflow.post("experiments/create", name=f"covert{MARKUP}")["experiment_id"]
    tags = {"mlflow.note.content": f"</textarea>{MARKUP}", "long": MARKUP * 200}
    run = mlflow.run(experiment, f"covert{MARKUP}", {"p": MARKUP}, [1, "NaN", "Infinity"], tags)
    listings = ["/experiments", "/runs", "/models"]
    pages = [f"/experiments/{experiment}", f"/runs/{run}", f"/compare?run={run}&all=1", "/releases/models/covert"]
    script = """
        mkdir covert; echo "$M" >covert/README.md; weft model publish covert /models/covert --metric auc=1
        weft user add ida --uids 0; weft policy create covert --read r:admin --write r:admin
        weft policy attach covert /experiments/$E; weft policy attach covert /models/covert
    """
    sh(script, M=MARKUP, E=experiment)

    page = sign_in("admin")
    for path in [*listings[:2], *pages]:
        page.goto(path)
        expect(page.locator("main")).to_contain_text("<img src=x")
        assert page.locator("main img").count() == 0 and not page.evaluate("window.ran")
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), path

    denied = sign_in("ida")
    csrf = denied.locator("[name=csrf]").first.input_value()
    for path in listings:
        reply = denied.request.get(path)
        assert reply.ok and "covert" not in reply.text(), path
    for path in pages:
        reply = denied.request.get(path)
        assert reply.status == 403 and "onerror" not in reply.text(), path
    for path in ("/runs", f"/runs/{run}/text"):
        form = {"csrf": csrf, "run": run, "name": "mine", "description": ""}
        assert "banner good" not in denied.request.post(path, form=form).text()
    assert "covert" in page.request.get("/runs").text()


def test_published_pages_have_no_origin(sign_in):
    sh("""echo '<p id=p></p><script>p.textContent = origin</script>' | weft put - /page.html
          echo '<svg xmlns="http://www.w3.org/2000/svg"/>' | weft put - /image.svg""")
    page = sign_in("admin")
    page.goto("/files/page.html")
    expect(page.frame_locator("iframe").locator("p")).to_have_text("null")
    for path in ("/raw/page.html", "/raw/image.svg"):
        page.goto(path)
        assert page.evaluate("origin") == "null"


def test_a_bad_file_has_no_preview(sign_in):
    # A footer whose schema is nested 400,000 deep.
    depth, group = 400_000, b"\x35\x00\x18\x01a\x15\x02\x00"
    footer = b"\x15\x02\x19\xfc\x80\xb5\x18" + group * depth
    Path("deep.parquet").write_bytes(b"PAR1" + footer + struct.pack("<I", len(footer)) + b"PAR1")
    Path("noise.parquet").write_bytes(os.urandom(5000) + struct.pack("<I", 4000) + b"PAR1")
    Path("zeros.csv").write_bytes(bytes(1 << 20))
    page = sign_in("admin")
    for name in ("deep.parquet", "noise.parquet", "zeros.csv"):
        sh("weft put $N /", N=name)
        page.goto(f"/files/{name}")
        expect(page.get_by_text("There is no preview")).to_be_visible()


def test_a_tenant_sees_only_its_own_and_a_revoked_key_nothing(sign_in):
    sh("""weft tenant create a; weft tenant create b; weft volume create hush --tenant a; weft catalog add /hush
          weft user add otto --tenant b --uids 0""")
    page = sign_in("otto", key := new_key("otto"))
    for path in ("/", "/volumes", "/files/", "/catalog", "/tenants", "/audit", "/policies", "/nodes"):
        assert page.goto(path).ok and "hush" not in page.content() and "Drain" not in page.content()
    csrf = page.locator("[name=csrf]").first.input_value()
    page.request.post("/nodes/drain", form={"csrf": csrf, "node": 1, "on": "true"})
    assert "draining" not in sh("weft node list") and not page.goto("/volumes/hush").ok
    page.goto("/")
    sh("weft key revoke $K", K=key["access_key"])
    page.wait_for_url("**/sign-in*")


def test_requests_need_a_session_a_token_and_the_right_host(sign_in, console):
    for path in [*PAGES, "/raw/page.html"]:
        status, headers, body = fetch(console, path)
        assert (status, headers["Location"].split("?")[0], body) == (303, "/sign-in", "")
    cookies = sign_in("admin").context.cookies()
    assert cookies and all(cookie["httpOnly"] and cookie["sameSite"] == "Lax" for cookie in cookies)
    session = "; ".join(f"{cookie['name']}={cookie['value']}" for cookie in cookies)
    assert fetch(console, "/", Cookie=session)[0] == 200
    assert fetch(console, "/", Cookie=session, Host="rebound.invalid")[0] == 421
    for form in ({"name": "forged"}, {"name": "forged", "csrf": "0" * 32}):
        assert fetch(console, "/volumes/root", form, Cookie=session)[0] == 403
    assert "forged" not in sh("weft snapshot list root")


@pytest.mark.parametrize("has_cookie", [True, False])
def test_sign_in_is_limited(has_cookie):
    key = new_key("admin")
    with Server("gateway", "--ui", ":0") as server:
        cookie = fetch(server.url, "/sign-in")[1]["Set-Cookie"].split(";")[0]
        form = {"key": key["access_key"], "csrf": cookie.split("=")[1]}
        secrets = [key["secret_key"]] + ["wrong"] * 10 + [key["secret_key"]]
        found = [fetch(server.url, "/sign-in", form | {"secret": s}, Cookie=cookie * has_cookie)[0] for s in secrets]
        assert found == ([303] + [403] * 10 + [429] if has_cookie else [403] * 12)
