// Pages work without this. It asks before drastic changes, and keeps live pages up to date.
"use strict";

document.addEventListener("submit", (event) => {
  const question = event.target.dataset.confirm;
  if (question && !confirm(question)) event.preventDefault();
});

const FOCUSABLE = "a, button, [tabindex]";

function replace(live, fresh) {
  const focused = [...live.querySelectorAll(FOCUSABLE)].indexOf(document.activeElement);
  const scrolled = [...live.querySelectorAll(".table")].map((table) => table.scrollLeft);
  live.replaceChildren(...fresh.childNodes);
  live.querySelectorAll(".table").forEach((table, nth) => (table.scrollLeft = scrolled[nth] ?? 0));
  live.querySelectorAll(FOCUSABLE)[focused]?.focus({ preventScroll: true });
}

async function follow(live) {
  for (;;) {
    await new Promise((done) => setTimeout(done, 2000));
    if (document.hidden || !getSelection().isCollapsed) continue;
    const response = await fetch(location.href, { headers: { "X-Refresh": "1" } }).catch(() => null);
    if (response?.redirected) return location.reload();
    const text = response?.ok ? await response.text().catch(() => "") : "";
    const fresh = new DOMParser().parseFromString(text, "text/html").querySelector("[data-live]");
    document.getElementById("offline").hidden = Boolean(fresh);
    if (fresh && fresh.innerHTML !== live.innerHTML) replace(live, fresh);
  }
}

document.querySelectorAll("[data-live]").forEach(follow);
