// Pages work without this. It asks before drastic changes, keeps live pages up to date, and helps with runs.
"use strict";

document.addEventListener("submit", (event) => {
  const question = event.target.dataset.confirm;
  if (question && !confirm(question)) event.preventDefault();
});

// MLflow's client prints links such as #/experiments/7/runs/ID. The fragment must survive signing in.
const printed = location.hash.match(/^#\/experiments\/(\d+)(?:\/runs\/([0-9a-f]{32}))?/);
if (printed) {
  const [fragment, experiment, run] = printed;
  const signIn = document.querySelector(".sign-in form");
  if (signIn) signIn.action = signIn.action.split("#")[0] + fragment;

  const page = run ? `/runs/${run}` : `/experiments/${experiment}`;
  const provider = document.querySelector(".sign-in .provider");
  if (provider) provider.search = new URLSearchParams({ next: page });
  if (document.querySelector("[data-mlflow-links]")) location.replace(page);
}

// Reloading the result of a form would send the form again.
if (document.querySelector("[data-once]")) history.replaceState(null, "", location.href);

document.addEventListener("click", async ({ target }) => {
  if (!target.matches("[data-copy]")) return;
  const source = target.previousElementSibling;
  try {
    await navigator.clipboard.writeText(source.textContent);
  } catch {
    // Without HTTPS there is no clipboard API.
    getSelection().selectAllChildren(source);
    if (!document.execCommand("copy")) return;
  }
  target.textContent = "Copied";
  setTimeout(() => (target.textContent = "Copy"), 1500);
});

function countSelected({ target }) {
  const compare = document.querySelector("[data-compare]");
  if (!compare) return;
  const boxes = [...compare.form.querySelectorAll("[name=run]")];
  if (target.matches?.("[data-all]")) boxes.forEach((box) => (box.checked = target.checked));

  const count = boxes.filter((box) => box.checked).length;
  document.querySelectorAll("[data-selected]").forEach((button) => (button.disabled = count === 0));
  const change = document.querySelector("[data-selected][formmethod]");
  if (change) change.hidden = boxes.some((box) => box.checked && "readonly" in box.dataset);
  compare.textContent = count ? `Compare ${count}` : "Compare";
  compare.classList.toggle("primary", count > 0);
}

document.addEventListener("change", countSelected);
addEventListener("pageshow", countSelected);

document.addEventListener("change", ({ target }) => {
  if (target.matches("[data-eager] :is(select, [type=checkbox])")) target.form.requestSubmit();
});

// Pointing at a run in a legend or in parallel coordinates fades the other runs in all plots.
document.addEventListener("pointerover", ({ target }) => {
  const nth = target.closest?.(":is(.keys, .parallel) [data-nth]")?.dataset.nth;
  for (const line of document.querySelectorAll("svg [data-nth]")) {
    line.classList.toggle("faded", nth !== undefined && line.dataset.nth !== nth);
  }
});

const tooltip = Object.assign(document.createElement("div"), { className: "tooltip", hidden: true });
document.body.append(tooltip);

// The point of a curve that is nearest to `x`, in the units of the plot.
function nearest(line, x) {
  const distances = Array.from(line.points, (point) => Math.abs(point.x - x));
  const distance = Math.min(...distances);
  const [across, value] = line.dataset.labels.split(" ")[distances.indexOf(distance)].split(",");
  return { line, distance, across, value };
}

document.addEventListener("pointermove", ({ target, clientX, clientY }) => {
  const plot = target.closest?.("svg[data-across]");
  tooltip.hidden = !plot;
  if (!plot) return;

  const box = plot.getBoundingClientRect();
  const x = ((clientX - box.left) / box.width) * plot.viewBox.baseVal.width;
  const points = [...plot.querySelectorAll("polyline")].map((line) => nearest(line, x));
  const least = Math.min(...points.map((point) => point.distance));
  const near = points.filter((point) => point.distance <= least + 3).sort((a, b) => b.value - a.value);

  tooltip.replaceChildren(
    ...near.map(({ line, across, value }) =>
      Object.assign(document.createElement("div"), {
        className: `key ${line.classList}`,
        textContent: `${value} at ${plot.dataset.across} ${across} · ${line.dataset.name}`,
      }),
    ),
  );
  tooltip.style.left = `${Math.max(0, Math.min(clientX + 14, innerWidth - tooltip.offsetWidth - 20))}px`;
  tooltip.style.top = `${Math.max(0, Math.min(clientY + 14, innerHeight - tooltip.offsetHeight))}px`;
});

const FOCUSABLE = "a, button, [tabindex]";

function replace(live, fresh) {
  const focused = [...live.querySelectorAll(FOCUSABLE)].indexOf(document.activeElement);
  const scrolled = [...live.querySelectorAll(".table")].map((table) => [table.scrollLeft, table.scrollTop]);
  live.replaceChildren(...fresh.childNodes);
  live.querySelectorAll(".table").forEach((table, nth) => table.scrollTo(...(scrolled[nth] ?? [0, 0])));
  live.querySelectorAll(FOCUSABLE)[focused]?.focus({ preventScroll: true });
}

function isInUse(live) {
  return !getSelection().isCollapsed || live.querySelector("input:focus, select:focus, details[open], .keys:hover");
}

async function follow(live) {
  for (;;) {
    await new Promise((done) => setTimeout(done, 2000));
    if (document.hidden || isInUse(live)) continue;
    const response = await fetch(location.href, { headers: { "X-Refresh": "1" } }).catch(() => null);
    if (response?.redirected) return location.reload();
    const text = response?.ok ? await response.text().catch(() => "") : "";
    const fresh = new DOMParser().parseFromString(text, "text/html").querySelector("[data-live]");
    document.getElementById("offline").hidden = Boolean(fresh);
    if (fresh && !isInUse(live) && fresh.innerHTML !== live.innerHTML) replace(live, fresh);
  }
}

document.querySelectorAll("[data-live]").forEach(follow);
