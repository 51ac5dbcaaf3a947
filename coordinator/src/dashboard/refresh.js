// Fetches the page again every two seconds, and reports when the coordinator stops responding.
"use strict";

const INTERVAL_MS = 2000;
const TIMEOUT_MS = 8000;
let updated = new Date();

// Changes only the nodes that differ, so that focus, selections and scroll positions survive.
function patch(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeName !== fresh.nodeName || old.nodeType !== Node.ELEMENT_NODE) {
    old.replaceWith(fresh);
    return;
  }
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  const [before, after] = [[...old.childNodes], [...fresh.childNodes]];
  after.forEach((node, at) => (before[at] ? patch(before[at], node) : old.append(node)));
  before.slice(after.length).forEach((node) => node.remove());
}

async function refresh() {
  const offline = document.getElementById("offline");
  try {
    // A URL with credentials, as for a proxy with basic authentication, cannot be fetched.
    const url = location.origin + location.pathname + location.search;
    const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok) throw new Error(`status ${response.status}`);
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    for (const id of ["status", "main"]) {
      const fresh = page.getElementById(id);
      if (!fresh) throw new Error("unexpected response");
      patch(document.getElementById(id), fresh);
    }
    updated = new Date();
    offline.hidden = true;
  } catch (error) {
    offline.textContent =
      `The connection to the coordinator is lost (${error.message}). ` +
      `The data below is from ${updated.toLocaleTimeString()}. This page keeps retrying.`;
    offline.hidden = false;
  }
  document.body.classList.toggle("offline", !offline.hidden);
}

async function run() {
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, INTERVAL_MS));
    if (document.getElementById("live").checked && !document.hidden) await refresh();
  }
}

run();
