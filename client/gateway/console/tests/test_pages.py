"""What people do with the console. With `$WEFT_SCREENSHOTS`, a picture of each page is saved in that directory."""

import json
import os
import urllib.request
from pathlib import Path

import pyarrow.parquet
import pytest
from conftest import Server, sh
from playwright.sync_api import expect

PAGES = {
    "/": "Healthy",
    "/nodes": "nothing to do",
    "/volumes": "of 50",
    "/volumes/risk": "risk-trial",
    "/sites": "weft mirror create",
    "/tenants": "80% if all",
    "/streams": "clicks",
    "/streams/clicks": '"user": 30',
    "/files/": "datasets/",
    "/files/risk/.snapshot": "monday",
    "/files/risk/.snapshot/monday/loans/1/loans.parquet": "debtor 99",
    "/files/datasets/sales/1/march.csv": "1200,50",
    "/catalog": "Daily sales",
    "/catalog/risk/loans": "core banking",
    "/catalog/datasets/sales": "1200,50",
    "/experiments": "forecast",
    "/experiments/{experiment}": "shallow",
    "/runs?dataset=/datasets/sales": "deep",
    "/runs/{deep}": "MLmodel",
    "/compare?run={deep}&run={shallow}": "Curves",
    "/models": "@champion",
    "/releases/models/unborn": "no versions",
    "/catalog/models/churn": "log_loss",
    "/releases/reports/churn": "model, version 2",
    "/sharing/models/churn": "owner",
    "/requests": "Requests",
    "/policies": "can be read by admin",
    "/audit?path=/risk": "policy-attached",
}


def submit(page):
    """Sends the form that has the focus. Until its result has loaded, locators would match the former page."""
    with page.expect_navigation():
        page.keyboard.press("Enter")


@pytest.fixture(scope="module", autouse=True)
def data(console):
    rows = range(100_000)
    table = pyarrow.table({"debtor": [f"debtor {row}" for row in rows], "amount": [row * 12.5 for row in rows]})
    pyarrow.parquet.write_table(table, "loans.parquet")
    sh('. "$TESTS/data.sh"')


@pytest.fixture(scope="module")
def ids(data, mlflow):
    experiment = mlflow.post("experiments/create", name="forecast")["experiment_id"]
    nested = {"mlflow.parentRunId": mlflow.run(experiment, "sweep", {}, [])}
    shallow = mlflow.run(experiment, "shallow", {"depth": "2", "seed": "7"}, [0.9, "NaN", 0.6], nested)
    deep = mlflow.run(experiment, "<i>deep</i>", {"depth": "16", "seed": "7"}, [0.8, 0.5, 0.3], nested)

    source = json.dumps({"uri": "s3://datasets/sales/1/march.csv"})
    dataset = {"name": "sales", "digest": "1", "source_type": "s3", "source": source}
    mlflow.post("runs/log-inputs", run_id=deep, datasets=[{"dataset": dataset}])
    mlflow.send("PUT", f"mlflow-artifacts/artifacts/{experiment}/runs/{deep}/artifacts/model/MLmodel", b"flavors: {}")
    for name in ("forecast", "unborn"):
        mlflow.post("registered-models/create", name=name)
    mlflow.post("model-versions/create", name="forecast", source=f"runs:/{deep}/model", run_id=deep)
    mlflow.post("registered-models/alias", name="forecast", alias="champion", version="1")
    return {"experiment": experiment, "shallow": shallow, "deep": deep}


def test_runs_are_filtered_sorted_and_compared(sign_in, ids):
    page = sign_in("admin")
    page.goto(f"/experiments#/experiments/{ids['experiment']}")
    names = page.locator(".runs tbody th")
    expect(names.first).to_have_text("sweep")

    page.get_by_label("Filter").fill("metrics.loss <")
    submit(page)
    expect(page.get_by_role("alert")).to_contain_text("expected")
    page.get_by_label("Filter").fill("metrics.loss < 1")
    submit(page)
    page.get_by_role("link", name="loss").click()
    expect(page.locator("[aria-sort]")).to_contain_text("loss")
    expect(names).to_have_text(["shallow", "<i>deep</i>"])
    page.get_by_role("link", name="depth").click()
    expect(page.locator("[aria-sort]")).to_contain_text("depth")
    expect(names).to_have_text(["shallow", "<i>deep</i>"])

    page.wait_for_load_state()
    page.get_by_label("Select all").check()
    page.get_by_role("button", name="Compare 2").click()
    expect(page.locator(".differs th")).to_have_text(["depth"])
    expect(page.locator("[data-across=step] polyline")).to_have_count(2)
    expect(page.locator("[data-across=step] line")).to_have_count(1)
    expect(page.locator(".undefined")).to_have_text("NaN at step 1")
    expect(page.locator(".parallel .name")).to_have_text(["depth", "loss"])
    expect(page.locator(".parallel polyline")).to_have_count(2)
    assert "csrf" not in page.url

    page.wait_for_load_state()
    page.get_by_label("Smoothing").select_option("0.9")
    page.wait_for_url("**smooth=0.9*")
    page.locator("[data-across=step]").hover(position={"x": 1, "y": 50})
    expect(page.locator(".tooltip div")).to_have_text(["0.9 at step 0 · shallow", "0.8 at step 0 · <i>deep</i>"])


def test_runs_are_edited_deleted_and_restored(sign_in, mlflow):
    experiment = mlflow.post("experiments/create", name="scratch")["experiment_id"]
    runs = [mlflow.run(experiment, name, {}, [], {"mlflow.user": mlflow.key_id}) for name in ("first", "second")]
    page = sign_in("admin")
    page.goto(f"/runs/{runs[0]}")
    expect(page.get_by_role("row", name="mlflow.user")).to_contain_text("admin")
    page.get_by_text("Edit", exact=True).click()
    page.get_by_label("Name").fill("baseline")
    page.get_by_label("Description").fill("**Keep** it")
    page.get_by_role("button", name="Save").click()
    expect(page.locator("h1, .prose strong")).to_have_text(["baseline", "Keep"])

    for query, button, notice in (("", "Delete", "deleted"), ("?state=deleted", "Restore", "restored")):
        page.goto(f"/experiments/{experiment}{query}")
        page.get_by_label("Select all").check()
        page.get_by_role("button", name=button).click()
        expect(page.get_by_role("status")).to_contain_text(f"2 runs were {notice}")
        expect(page.get_by_text("No run matches")).to_be_visible()


def test_a_model_among_many_artifacts_is_registered_by_its_path(sign_in, mlflow):
    experiment = mlflow.post("experiments/create", name="crowded")["experiment_id"]
    run = mlflow.run(experiment, "many", {}, [])
    sh("mkdir -p crowded/artifacts/z; cd crowded/artifacts; touch $(seq 100); echo 1 >z/weights")
    sh(f"weft put -r crowded/artifacts /experiments/{experiment}/runs/{run}/")

    page = sign_in("admin")
    page.goto(f"/runs/{run}")
    page.get_by_placeholder("runs:/").fill(f"runs:/{run}/nope")
    page.get_by_label("Register as").fill("mistyped")
    page.get_by_role("button", name="Register model").click()
    expect(page.locator("body")).to_contain_text("has no files")
    assert "mistyped" not in sh("weft ls /models")

    page.goto(f"/runs/{run}")
    page.get_by_placeholder("runs:/").fill(f"runs:/{run}/z")
    page.get_by_label("Register as").fill("crowded")
    page.get_by_role("button", name="Register model").click()
    expect(page.get_by_role("status")).to_contain_text("version 1 of crowded")


def test_links_lead_from_data_to_run_to_model_and_back(sign_in, ids, api):
    page = sign_in("admin")
    page.goto("/catalog/datasets/sales")
    for name in ("Runs that read it", "<i>deep</i>", "forecast, version 1"):
        page.get_by_role("link", name=name).click()
    for text in ('load_model("models:/forecast@champion")', f"MLFLOW_TRACKING_URI={api}/mlflow"):
        expect(page.locator(".snippets")).to_contain_text(text)

    page.locator(".graph a", has_text="runs:/").click()
    for button, notice in (("Delete this run", "deleted"), ("Restore this run", "restored")):
        page.get_by_role("button", name=button).click()
        expect(page.get_by_role("status")).to_contain_text(notice)
    page.get_by_label("Register as").fill("demand")
    page.get_by_role("button", name="Register model").click()
    expect(page.get_by_role("link", name="demand, version 1")).to_be_visible()
    page.get_by_role("link", name="/datasets/sales@1").click()
    expect(page.locator("h1")).to_have_text("/datasets/sales")


def test_the_link_of_a_lift_works_for_an_approver_who_may_not_read(sign_in, tmp_path):
    script = """
        echo 1 >"$F"; weft volume create lifts; weft dataset publish "$F" /lifts/rows
        weft policy create lifts --read r:admin --write r:admin --approvers u:ben --strict
        weft policy attach lifts /lifts/rows --orphans skip
        weft dataset publish "$F" /lifts/sums --input /lifts/rows@1
        weft policy lift lifts /lifts/sums@1 --request --reason cleared
    """
    sh(script, F=str(tmp_path / "f"))

    ben = sign_in("ben")
    ben.goto("/requests")
    ben.get_by_role("button", name="Deny").click()
    expect(ben.get_by_role("status")).to_contain_text("denied")
    ben.get_by_role("link", name="/lifts/sums/1").click()
    expect(ben.get_by_text("is inherited from")).to_be_visible()


def test_a_user_asks_for_data_and_previews_it(sign_in):
    ben, maria = sign_in("ben"), sign_in("maria")
    ben.get_by_role("link", name="Catalog").click()
    ben.get_by_label("Search").fill("DEBTOR")
    submit(ben)
    expect(ben.locator(".result")).to_contain_text("no access")
    for path in ("/files/risk/loans/1/loans.parquet", "/raw/risk/loans/1/loans.parquet", "/releases/risk/loans"):
        assert ben.goto(path).status == 403
    ben.goto("/catalog?q=loans")
    ben.get_by_role("link", name="Consumer loans").click()
    assert "core banking" not in ben.content() and "debtor 42" not in ben.content()
    ben.get_by_label("Reason").fill("A model of defaults")
    ben.get_by_role("button", name="Request access").click()
    expect(ben.get_by_text("waits for the approvers")).to_be_visible()
    maria.get_by_role("link", name="Requests").click()
    maria.get_by_role("button", name="Approve").click()
    expect(maria.get_by_role("status")).to_contain_text("approved")
    ben.reload()
    ben.get_by_role("link", name="Browse the files").click()
    ben.get_by_role("link", name="loans.parquet").click()
    expect(ben.get_by_role("cell", name="debtor 42")).to_be_visible()
    with ben.expect_download() as download:
        ben.get_by_role("link", name="Download").click()
    assert pyarrow.parquet.read_table(download.value.path()).num_rows == 100_000


def test_a_model_is_promoted_and_rolled_back_but_not_from_a_stale_page(sign_in):
    sh("for version in 1 2; do weft model alias /models/churn champion $version; done")
    pages = [sign_in("admin") for _ in range(3)]
    for page in pages:
        page.goto("/releases/models/churn")
    fresh, stale, staler = pages
    fresh.get_by_role("row", name="Version 4").get_by_role("button").click()
    expect(fresh.get_by_role("status")).to_have_text("@champion is now version 4.")
    stale.get_by_role("row", name="Version 3").get_by_role("button").click()
    staler.get_by_role("button", name="Roll back").click()
    for page in (stale, staler):
        expect(page.get_by_role("alert")).to_contain_text("/models/churn@champion")
        expect(page.locator(".alias")).to_contain_text("Version 4")
    fresh.get_by_role("button", name="Roll back").click()
    expect(fresh.get_by_role("status")).to_have_text("@champion is now version 2.")
    assert '"version": 2' in sh("weft model show /models/churn@champion --json")
    fresh.goto("/releases/models/churn?v=2")
    fresh.locator(".graph a", has_text="/reports/churn").click()
    expect(fresh.frame_locator("iframe").get_by_text("Down to 4.2%.")).to_be_visible()


def test_a_reader_may_only_comment_and_the_comment_stays_text(sign_in):
    sh("weft model annotate /models/churn@3 --metric live_auc=0.5 --tag checked")
    sh("weft user add rita --uids 4321 --gids 4321")
    page = sign_in("rita")
    for path in ("/volumes/root", "/sharing/models/churn", "/catalog/datasets"):
        assert page.goto(path).ok and page.locator("main button").count() == 0, path
    page.goto("/releases/models/churn?v=3")
    expect(page.locator("main form button")).to_have_text(["Add comment"])
    page.get_by_label("Comment").fill("<b>Too deep</b>")
    page.get_by_role("button", name="Add comment").click()
    for text in ("<b>Too deep</b>", "live_auc=0.5", "rita verified"):
        expect(page.get_by_role("cell", name=text)).to_be_visible()
    assert "by rita: <b>Too deep</b>" in sh("weft model show /models/churn@3")


def test_a_preview_shows_nanosecond_times_from_a_brotli_file(sign_in, tmp_path):
    table = pyarrow.table({"at": pyarrow.array([1767323045 * 10**9], pyarrow.timestamp("ns"))})
    pyarrow.parquet.write_table(table, tmp_path / "times.parquet", compression="brotli")
    sh("weft put $FILE /", FILE=str(tmp_path / "times.parquet"))
    page = sign_in("admin")
    page.goto("/files/times.parquet")
    expect(page.get_by_role("cell", name="2026-01-02 03:04:05")).to_be_visible()


@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (390, "dark")])
def test_every_page_fits(sign_in, ids, width, scheme):
    page = sign_in("admin", viewport={"width": width, "height": 800}, color_scheme=scheme)
    for nth, (path, text) in enumerate(PAGES.items()):
        page.goto(path.format(**ids))
        if directory := os.environ.get("WEFT_SCREENSHOTS"):
            page.screenshot(path=Path(directory, f"{width}-{nth:02}.png"), full_page=True)
        expect(page.locator("main")).to_contain_text(text)
        assert page.evaluate("document.documentElement.scrollWidth") <= width, path


def test_a_snapshot_is_taken_and_long_directories_are_paged(sign_in):
    sh("mkdir many; cd many; seq -w 250 | xargs touch; weft put -r . /experiments/many")
    page = sign_in("admin")
    page.goto("/volumes/experiments")
    page.get_by_label("Name").fill("full")
    page.keyboard.press("Enter")
    page.get_by_role("link", name="full").click()
    page.get_by_role("link", name="many/").click()
    page.get_by_role("link", name="Next").click()
    expect(page.locator("tbody tr")).to_have_count(50)


def test_a_deleted_file_is_restored_from_its_page_in_a_snapshot(sign_in):
    sh("echo draft | weft put - /experiments/notes; weft snapshot create experiments@kept; weft rm /experiments/notes")
    page = sign_in("admin")
    page.goto("/files/experiments/.snapshot/kept/notes")
    page.get_by_role("button", name="Restore this file").click()
    expect(page.get_by_role("status")).to_contain_text("Restored from the snapshot kept")
    assert sh("weft cat /experiments/notes").strip() == "draft"

    sh("mkdir plans; touch plans/q1; weft put -r plans /plans; weft user add sam --uids 4322 --gids 4322")
    page.goto("/files/plans")
    page.get_by_role("link", name="Sharing").click()
    page.get_by_label("Share with").fill("u:sam")
    submit(page)
    with page.expect_navigation():
        page.get_by_role("row", name="u:sam").get_by_role("button", name="Remove").click()
    assert "u:sam" not in sh("weft share /plans")


def test_weft_ui_needs_its_token(browser):
    with Server("ui", "--listen", ":0") as server, browser.new_context() as context:
        assert "/sign-in" in urllib.request.urlopen(server.url + "0").url
        page = context.new_page()
        page.goto(server.url)
        expect(page.locator(".user")).to_contain_text("admin")
        assert "token" not in page.url


def test_an_approver_compares_the_metrics_of_a_proposal_and_moves_the_alias(sign_in):
    sh(
        """for auc in 0.81 0.93; do weft model publish model /models/fraud --metric auc=$auc; done
        weft model alias /models/fraud champion 1; weft model protect /models/fraud champion --approvers u:maria
        weft model propose /models/fraud champion 2 -m '<b>better</b>'"""
    )
    page = sign_in("maria")
    page.goto("/requests")
    row = page.get_by_role("row").filter(has_text="<b>better</b>")
    expect(row).to_contain_text("0.81 → 0.93")

    row.get_by_role("button", name="Approve").click()
    expect(row).to_contain_text("approved")
    assert '"version": 2' in sh("weft model show /models/fraud@champion --json")
