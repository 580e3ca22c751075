"""Single sign-on, with `oidc-provider` and Chromium. `browser.rs` starts the clusters."""

import contextlib
import json
import os
import pathlib
import re
import subprocess
import tempfile
import time
import urllib.request
import uuid

import pytest
from conftest import Server, sh
from playwright.sync_api import expect

# How long gateways may take to notice that a key has ended.
DELAY_S = 5
PROVIDER = pathlib.Path(__file__).parent / "provider/provider.js"
CONFIG = """
ui = ":0"

[oidc]
issuer = "{issuer}/"
client_id = "weft"
client_secret_file = "secret"

[oidc.group]
"CN=Risk Team,OU=Groups" = "risk"
"""
RISK = ["CN=Risk Team,OU=Groups", "admin", "Everyone"]


class Provider:
    def __init__(self, *args):
        self.process = subprocess.Popen(["node", PROVIDER, *args], stdout=subprocess.PIPE, text=True)
        self.url = self.process.stdout.readline().strip()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def set(self, **changes):
        with urllib.request.urlopen(f"{self.url}/control", json.dumps(changes).encode()) as reply:
            return json.load(reply)

    def hire(self, name, **claims):
        subject = uuid.uuid4().hex
        self.set(people={subject: {"preferred_username": name, "email": f"{name}@corp.example"} | claims})
        return subject


def as_gateway(*args, credential="gateway.credential"):
    return Server("gateway", "--config", "gateway.toml", "--credential", credential, *args)


@pytest.fixture(scope="session")
def provider():
    with Provider() as provider:
        pathlib.Path("gateway.toml").write_text(CONFIG.format(issuer=provider.url))
        pathlib.Path("secret").write_bytes(b"a secret: 100% +plain\r\n")
        sh("""
            weft user add gateway --role gateway --uids '*'
            weft mkdir -p -m 1777 /experiments /experiments/by-name /models /datasets /scratch
            weft volume create risk
            weft policy create risk --read 'g:risk | r:admin' --write r:admin
            weft policy attach risk /risk
            mkdir loans && printf '# Consumer loans\\n' >loans/README.md && echo id,amount >loans/all.csv
            weft dataset publish loans /risk/loans
            weft stream create clicks
        """)
        yield provider


@pytest.fixture(scope="session")
def gateway(provider):
    with as_gateway("--s3", ":0", "--kafka", ":0", "--api", ":0") as server:
        server.s3 = server.url
        server.kafka, server.url, server.api = (server.process.stdout.readline().split()[-1] for _ in range(3))
        yield server


@pytest.fixture
def new_page(browser):
    """Opens a page in a browser that has no cookies."""
    contexts, requested = [], []

    def open_page():
        contexts.append(browser.new_context())
        contexts[-1].set_default_timeout(60_000)
        contexts[-1].on("request", lambda request: requested.append(request.url))
        return contexts[-1].new_page()

    yield open_page
    for context in contexts:
        context.close()
    assert [url for url in requested if not url.startswith(("http://127.0.0.1:", "data:"))] == []


def enter(page, subject):
    page.get_by_label("Person").fill(subject)
    page.keyboard.press("Enter")


def attempt(page, url, subject, meanwhile=lambda: None):
    page.goto(url)
    page.get_by_role("link", name="Sign in with 127.0.0.1").click()
    page.get_by_label("Person").wait_for()
    meanwhile()
    enter(page, subject)
    return page


def sign_in(page, console, subject, **options):
    """Returns the user's name."""
    attempt(page, f"{console}/account", subject, **options).wait_for_url(f"{console}/account")
    return page.locator("form.user span").inner_text()


def create_key(page):
    """Returns the settings that the console offers to copy."""
    page.get_by_role("link", name="Your account").first.click()
    page.get_by_label("Purpose").fill("<b>notebook")
    page.get_by_role("button", name="Create a key").click()
    expect(page.get_by_role("heading", name="Your new key")).to_be_visible()
    return dict(re.findall(r"^(?:export )?([\w.]+)=(.*)$", "\n".join(page.locator("pre").all_inner_texts()), re.M))


class Laptop:
    """A local user of whom the cluster knows nothing."""

    UID = 5
    GID = 60

    def __init__(self, home):
        self.home = pathlib.Path(home)
        sh(f'cp -l "$(command -v weft)" {self.home} 2>/dev/null || cp "$(command -v weft)" {self.home}')
        os.chown(self.home, self.UID, self.GID)

    def start(self, script):
        # In a mount namespace of its own, where /dev/fuse is open to all, as on a desktop.
        prepare = "rm -f fuse; mknod -m 666 fuse c 10 229; mount --bind fuse /dev/fuse" if "mount" in script else ":"
        become = f"setpriv --reuid {self.UID} --regid {self.GID} --clear-groups"
        command = ["unshare", "--mount", "sh", "-ec", f'{prepare}; exec {become} bash -euo pipefail -c "$0"', script]
        variables = {"HOME": str(self.home), "PATH": f"{self.home}:/usr/bin:/bin:/usr/sbin"}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(command, cwd=self.home, env=variables, text=True, **pipes)

    def run(self, script, succeeds=True):
        process = self.start(script)
        said = process.communicate()[0]
        assert (process.returncode == 0) == succeeds, said
        return said

    def log_in(self, page, console, subject):
        process = self.start(f"weft login {console}")
        page.goto(re.search(r"open (\S+)", process.stdout.readline())[1])
        page.get_by_role("button", name="Confirm").click()
        enter(page, subject)
        said = process.communicate()[0]
        assert process.returncode == 0, said
        return said


@pytest.fixture
def laptop():
    # Not `tmp_path`, whose parents are closed to other users.
    with tempfile.TemporaryDirectory() as home:
        yield Laptop(home)


def succeeds(script, key):
    variables = os.environ | {name.replace(".", "_"): value for name, value in key.items()}
    return subprocess.run(["bash", "-ec", script], env=variables, capture_output=True).returncode == 0


def ways_in(key):
    """The protocols that accept a key."""
    login = "-u $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY"
    kafka = "-X security.protocol=$security_protocol -X sasl.mechanism=PLAIN -X sasl.username=$sasl_username"
    scripts = {
        "S3": f"curl -f {login} --aws-sigv4 aws:amz:us-east-1:s3 -H x-amz-content-sha256:UNSIGNED-PAYLOAD"
        " $AWS_ENDPOINT_URL/risk/loans/1/all.csv",
        "Kafka": f"kcat -L -m 3 -b $bootstrap_servers {kafka} -X sasl.password=$sasl_password",
        "MLflow": f"curl -f {login} $MLFLOW_TRACKING_URI/api/2.0/mlflow/experiments/search?max_results=1",
        "Hub": 'curl -f -H "Authorization: Bearer $HF_TOKEN" $HF_ENDPOINT/api/whoami-v2',
    }
    return {name for name, script in scripts.items() if succeeds(script, key)}


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.2)


def test_a_newcomer_gets_to_work_alone(provider, gateway, new_page):
    page = attempt(new_page(), f"{gateway.url}/catalog?q=loans", provider.hire("ada", groups=RISK))
    page.get_by_role("link", name="Consumer loans").click()
    name = page.locator("form.user span").inner_text()
    assert re.fullmatch("ada-[0-9a-f]{4}", name)
    assert "id,amount" in page.request.get(f"{gateway.url}/raw/risk/loans/1/all.csv").text()
    expect(page.get_by_role("link", name="Users")).to_have_count(0)
    assert page.request.get(f"{gateway.url}/users").status == 403

    key = create_key(page)
    assert ways_in(key) == {"S3", "Kafka", "MLflow", "Hub"}
    page.reload()
    expect(page.get_by_role("button", name="Revoke")).to_have_count(1)

    log = "import mlflow; mlflow.set_experiment('first'); mlflow.log_metric('auc', 0.9); mlflow.end_run()"
    sh('python3 -c "$LOG"', LOG=log, PYTHONPATH=os.environ["MLFLOW_PACKAGES"], **key)
    page.goto(f"{gateway.url}/runs")
    expect(page.locator("main")).to_contain_text("0.9")

    page.goto(f"{gateway.url}/account")
    row = page.get_by_role("row", name=key["AWS_ACCESS_KEY_ID"])
    expect(row).to_contain_text("<b>notebook")
    expect(row).not_to_contain_text("never")
    page.once("dialog", lambda dialog: dialog.accept())
    row.get_by_role("button", name="Revoke").click()
    expect(page.get_by_role("status")).to_contain_text("is revoked")
    wait_until(lambda: ways_in(key) == set())

    def trail():
        return sh("weft audit --user $U", U=name)

    wait_until(lambda: "all.csv" in trail())
    assert all(word in trail() for word in ("signed-in", "ada@corp.example", "access-key-created"))


def test_a_laptop_logs_in_and_follows_the_groups(provider, gateway, new_page, laptop):
    subject = provider.hire("bob", groups=RISK)
    assert "signed in as bob-" in laptop.log_in(new_page(), gateway.url, subject)
    assert laptop.run("weft cat /risk/loans/1/all.csv") == "id,amount\n"
    key = dict(re.findall(r"export (\w+)=(.*)", laptop.run("weft key create --for 30d --env")))
    assert ways_in(key) == {"S3", "MLflow", "Hub"}
    assert json.loads(laptop.run("weft key list --json"))[0]["expires_at"] > time.time() + 29 * 24 * 3600

    mount = laptop.start("""
        mkdir m; weft mount --background m >/dev/null 2>&1; trap 'weft unmount m' EXIT
        (umask 077; mkdir m/scratch/bob; echo mine >m/scratch/bob/file; git init -q m/scratch/bob)
        git -C m/scratch/bob status --short >/dev/null; setfacl -m u:5:r m/scratch/bob/file
        cp -a m/scratch/bob/file m/scratch/bob/copy
        echo ready $(stat -c %u:%g m/scratch/bob/copy) $(cat m/risk/loans/1/all.csv)
        read
        while cat m/risk/loans/1/README.md >/dev/null 2>&1; do sleep 0.2; done
        cat m/scratch/bob/copy
    """)
    assert mount.stdout.readline() == "ready 5:60 id,amount\n"
    assert json.loads(sh("weft stat --json /scratch/bob/copy"))["uid"] >= 2_000_000_000

    provider.set(people={subject: {"groups": []}})
    laptop.log_in(new_page(), "", subject)
    assert "mine" in mount.communicate("\n", timeout=60)[0]
    assert "policy" in laptop.run("weft cat /risk/loans/1/all.csv", succeeds=False)
    assert "S3" not in ways_in(key)

    with as_gateway("--oidc-require", "Everyone") as narrow:
        expect(attempt(new_page(), narrow.url, subject).get_by_role("alert")).to_contain_text("ask to be added")
    wait_until(lambda: "revoked" in laptop.run("weft ls / || true"))
    wait_until(lambda: ways_in(key) == set())

    laptop.run("weft logout")
    assert list(laptop.home.glob(".config/weft/logins/*")) == []


def test_a_client_without_the_device_flow_logs_in_through_the_console(provider, new_page, laptop):
    with as_gateway("--oidc-client-id", "web") as gateway:
        assert "without a code" in laptop.run(f"weft login {gateway.url} --console", succeeds=False)

        login = laptop.start(f"weft login {gateway.url}")
        assert "through the console" in login.stdout.readline()
        page = new_page()
        page.goto(re.search(r"open (\S+)", login.stdout.readline())[1])
        enter(page, provider.hire("gus"))
        assert "signed in as gus-" in login.communicate(page.locator("pre").inner_text() + "\n")[0]


def test_a_person_who_leaves_loses_every_way_in(provider, gateway, new_page, laptop):
    subject = provider.hire("eve", groups=RISK)
    page = new_page()
    with as_gateway("--oidc-lifetime", "40s") as brief:
        laptop.log_in(new_page(), brief.url, subject)
        mount = laptop.start("""
            mkdir m; weft mount --background m >/dev/null 2>&1; trap 'fusermount3 -uz m' EXIT
            cat m/risk/loans/1/all.csv; read
            timeout 10 cat m/risk/loans/1/all.csv || echo refused
        """)
        assert mount.stdout.readline() == "id,amount\n"
        sign_in(page, brief.url, subject)
        ended = time.monotonic() + 40

    page.goto(gateway.url)
    key = create_key(page)
    assert ways_in(key) == {"S3", "Kafka", "MLflow", "Hub"}
    provider.set(people={subject: None})
    expect(attempt(new_page(), gateway.url, subject).get_by_role("alert")).to_contain_text("account is disabled")

    time.sleep(max(0, ended + DELAY_S - time.monotonic()))
    mount.stdin.write("\n")
    mount.stdin.flush()
    assert ways_in(key) == set()
    assert "/sign-in" in page.goto(f"{gateway.url}/account").url
    assert "weft login" in laptop.run("weft ls /", succeeds=False)
    assert "refused" in mount.communicate(timeout=60)[0]


def test_programs_go_on_after_another_login(provider, gateway, new_page, laptop):
    subject = provider.hire("pat")
    sh("weft stream create readings; weft mkdir -m 777 /scratch/pat")
    sh("mkdir m; weft mount --background m; chmod -R a+rwX m/streams/readings; weft unmount m")
    with as_gateway("--oidc-lifetime", "20s") as brief:
        laptop.log_in(new_page(), brief.url, subject)
        ended = time.monotonic() + 20
        program = laptop.start("""
            mkdir m; weft mount --background m >/dev/null 2>&1; trap 'weft unmount m' EXIT
            weft stream consume readings --from-beginning --follow >seen & consumer=$!
            exec 3>m/scratch/pat/log
            {
                echo before; echo before >&3
                read; echo after
                read; until ls m/scratch/pat >/dev/null; do sleep 0.2; done; echo after >&3
            } | weft stream produce readings
            exec 3>&-
            until grep -q after seen; do kill -0 $consumer; sleep 0.2; done; kill $consumer
        """)
        wait_until(lambda: "before" in sh("weft stream consume readings --from-beginning"))

    # The second record is sent while nobody is signed in.
    time.sleep(max(0, ended + DELAY_S - time.monotonic()))
    program.stdin.write("\n")
    program.stdin.flush()
    laptop.log_in(new_page(), f"{gateway.url} --context test", subject)
    said = program.communicate("\n", timeout=120)[0]
    assert program.returncode == 0, said
    assert sh("weft stream consume readings --from-beginning; weft cat /scratch/pat/log") == "before\nafter\n" * 2


def test_a_wrong_token_is_refused_and_keys_rotate(provider, gateway, new_page):
    subject = provider.hire("mallory")
    for change, word in [
        ({"forged": {"iss": "http://127.0.0.1:1"}}, "issuer"),
        ({"forged": {"aud": "public"}}, "audience"),
        ({"forged": {"nonce": "other"}}, "nonce"),
        ({"forged": {"exp": int(time.time()) - 10}}, "expired"),
        ({"is_misigned": True}, "Signature"),
    ]:
        provider.set(**change)
        expect(attempt(new_page(), gateway.url, subject).get_by_role("alert")).to_contain_text(word)
        provider.set(forged={}, is_misigned=False)
    assert "mallory" not in sh("weft user list")

    sign_in(new_page(), gateway.url, subject, meanwhile=lambda: provider.set(rotate=True))
    fetches, began = provider.set()["key_fetches"], time.monotonic()
    sh("for _ in $(seq 30); do curl -fs $URL/sign-in/oidc; done", URL=gateway.url)
    assert provider.set()["key_fetches"] - fetches <= 1 + (time.monotonic() - began) / 2

    page = new_page()
    page.goto(f"{gateway.url}/sign-in/oidc/callback?state=a&code=b")
    expect(page.get_by_role("alert")).to_contain_text("another browser")


def test_a_namesake_is_another_user_and_administrators_decide(provider, new_page):
    boss, other = provider.hire("admin", groups=["Ops"]), provider.hire("admin", groups=["admin"])
    options = ["--oidc-plain-names", "--oidc-role", "Ops=admin"]
    with as_gateway(*options) as weak:
        expect(attempt(new_page(), weak.url, boss).get_by_role("alert")).to_contain_text("role admin")

    with as_gateway(*options, credential=os.environ["WEFT_CREDENTIAL"]) as gateway:
        page, victim = new_page(), new_page()
        names = [sign_in(page, gateway.url, boss), sign_in(victim, gateway.url, other)]
        assert len({"admin", *names}) == 3
        assert victim.request.get(f"{gateway.url}/users").status == 403

        page.get_by_role("link", name="Users").click()
        page.once("dialog", lambda dialog: dialog.accept())
        page.get_by_role("row", name=names[1]).get_by_role("button", name="Revoke").click()
        expect(page.get_by_role("status")).to_contain_text("is revoked")
        expect(attempt(new_page(), gateway.url, other).get_by_role("alert")).to_contain_text("has revoked")
        assert "identity provider" in sh("! weft user add $U 2>&1", U=names[1])

        page.get_by_role("button", name="Readmit").click()
        expect(page.get_by_role("status")).to_contain_text("may sign in again")
        assert sign_in(new_page(), gateway.url, other) == names[1]
        wait_until(lambda: "/sign-in" in victim.goto(f"{gateway.url}/account").url)
    assert "weft login" in sh("! weft user renew $U 2>&1", U=names[1])


def test_sessions_outlive_their_gateway_and_the_provider(provider, gateway, new_page, laptop):
    page = new_page()
    with as_gateway() as first:
        name = sign_in(page, first.url, provider.hire("kim", groups=RISK))

    provider.set(is_down=True)
    try:
        with as_gateway() as second:
            page.goto(second.url)
            expect(page.locator("form.user span")).to_have_text(name)
            page.goto(gateway.url)
            assert ways_in(create_key(page)) == {"S3", "Kafka", "MLflow", "Hub"}

            stranger = new_page()
            stranger.goto(f"{second.url}/sign-in/oidc")
            expect(stranger.get_by_role("alert")).to_contain_text(re.compile(f"{provider.url}.* is unavailable"))
            assert "is unavailable" in laptop.run(f"weft login {second.url}", succeeds=False)

            cookies = page.context.cookies()
            page.get_by_role("button", name="Sign out").click()
            page.wait_for_url("**/sign-in")
            page.context.add_cookies(cookies)
            assert "/sign-in" in page.goto(gateway.url).url
            wait_until(lambda: "/sign-in" in page.goto(second.url).url)
    finally:
        provider.set(is_down=False)


def test_a_key_that_expires_cannot_be_traded_for_a_longer_one(gateway, new_page):
    key = json.loads(sh("weft key create --for 1h --json"))
    page = new_page()
    page.goto(gateway.url)
    page.get_by_label("Access key").fill(key["access_key"])
    page.get_by_label("Secret").fill(key["secret_key"])
    page.keyboard.press("Enter")

    made = create_key(page)["AWS_ACCESS_KEY_ID"]
    keys = {key["access_key"]: key for key in json.loads(sh("weft key list --json"))}
    assert keys[made]["expires_at"] == key["expires_at"] and keys[made]["last_used_at"] is None
    assert keys[key["access_key"]]["last_used_at"] >= key["created"]

    sh("weft key revoke $K", K=key["access_key"])
    assert made not in sh("weft key list")


@pytest.fixture(scope="session")
def certificates():
    sh("""
        new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1'
        $new -subj /CN=ca -keyout ca.key -out ca.pem 2>/dev/null
        $new -subj /CN=id -keyout id.key -out id.pem -CA ca.pem -CAkey ca.key \\
            -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE 2>/dev/null
    """)


def test_a_gateway_with_tls_a_public_url_and_the_companys_uids(provider, certificates, new_page, laptop):
    options = ["--tls-cert", "id.pem", "--tls-key", "id.key", "--ui-url", "https://weft.example"]
    sh(f"install -m 644 ca.pem {laptop.home}")
    with as_gateway(*options, "--oidc-uid-claim", "uidNumber", "--oidc-plain-names") as gateway:
        headers = sh("curl -si --cacert ca.pem -H 'Host: weft.example' $URL/sign-in/oidc", URL=gateway.url)
        assert "redirect_uri=https%3A%2F%2Fweft.example%2Fsign-in%2Foidc%2Fcallback" in headers
        assert "; Secure" in headers

        assert "--ca-cert" in laptop.run(f"weft login {gateway.url}", succeeds=False)
        subject = provider.hire("noor", uidNumber=4321)
        laptop.log_in(new_page(), f"{gateway.url} --ca-cert ca.pem", subject)
        assert "signed in as noor " in laptop.log_in(new_page(), "", subject)
        laptop.run("echo mine | weft put - /scratch/noor")
        assert json.loads(sh("weft stat --json /scratch/noor"))["uid"] == 4321


def test_a_misconfiguration_is_named(provider, certificates):
    pathlib.Path("wrong").write_text("wrong")
    with Provider("0", "id.pem", "id.key") as private:
        for options, expected in [
            (["--oidc-client-secret-file", "wrong"], "client id and secret"),
            (["--oidc-issuer", provider.url.replace("127.0.0.1", "localhost")], "calls itself"),
            (["--oidc-issuer", f"{provider.url}/realm"], "check the gateway's issuer"),
            (["--oidc-issuer", private.url], "private CA"),
            (["--oidc-issuer", private.url, "--oidc-ca-cert", "ca.pem"], "user_code"),
        ]:
            with as_gateway(*options) as gateway:
                assert expected in sh("curl -s -d {} $URL/login/begin", URL=gateway.url)


@contextlib.contextmanager
def at_cluster(name):
    before = os.environ.copy()
    os.environ.update({variable: before[f"{name}_{variable}"] for variable in ("WEFT_CONNECT", "WEFT_CREDENTIAL")})
    try:
        yield
    finally:
        os.environ.update(before)


@pytest.mark.parametrize("cluster", ["RESTORED", "STANDBY"])
def test_moved_cluster(cluster, provider, gateway, new_page, laptop):
    subject, banned = provider.hire("lee", groups=RISK), provider.hire("max")
    name = sign_in(new_page(), gateway.url, subject)
    laptop.log_in(new_page(), gateway.url, subject)
    laptop.run(f"echo mine >own; chmod 600 own; weft put own /scratch/{name}")
    sh("weft user revoke $U", U=sign_in(new_page(), gateway.url, banned))

    if cluster == "RESTORED":
        sh("weft backup init repo --key-file key; weft backup create repo --key-file key")
        take_over = "weft backup restore repo --key-file key"
    else:
        with at_cluster(cluster):
            sh("weft site trust export >standby.site")
        sh("weft site trust import standby.site --standby; weft site trust export >home.site")
        take_over = "weft site trust import home.site --none --as home; weft site standby --from home --wait"
        take_over += "; weft site failover home"

    with at_cluster(cluster):
        sh(f"{take_over}; weft user renew gateway --out {cluster}.credential")
        with as_gateway(credential=f"{cluster}.credential") as moved:
            assert sign_in(new_page(), moved.url, subject) == name
            expect(attempt(new_page(), moved.url, banned).get_by_role("alert")).to_contain_text("has revoked")
            sign_in(new_page(), moved.url, provider.hire("new"))

            laptop.log_in(new_page(), moved.url, subject)
            assert laptop.run(f"weft cat /scratch/{name} /risk/loans/1/all.csv") == "mine\nid,amount\n"
