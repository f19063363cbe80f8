// The keys and clients of the live page. `http/browse/` describes the data. As in page.js, it never becomes markup.

/**
 * @typedef {{ name: string, type: string?, bytes: number?, ttl_ms: number? }} Key
 * @typedef {{ prefix: string, keys: number, bytes: number }} Prefix
 * @typedef {{ type: string, length: number, rows: string[][], complete: boolean }} Value
 * @typedef {Record<"id" | "addr" | "node_addr" | "name" | "user" | "library" | "command", string>
 *   & Record<"age_s" | "idle_s" | "bytes", number>} Client
 */

/**
 * The helpers of page.js.
 * @typedef {object} Page
 * @property {(id: string) => HTMLElement} $
 * @property {(tag: string, attributes: object, ...children: unknown[]) => HTMLElement} html
 * @property {(element: HTMLElement, ...children: unknown[]) => void} show
 * @property {<T>(rows: T[], keyOf: (row: T) => string, columns: [string, string, (row: T) => unknown][]) => Node?} table
 * @property {(title: string, text: string) => Node} empty
 * @property {(share: number) => Node} bar
 * @property {(value: number?) => string} bytes
 * @property {(value: number) => string} whole
 * @property {(seconds: number) => string} age
 * @property {(response: Response) => Promise<string>} reasonOf
 */

/** A further search then begins a new list. */
const MAX_KEYS = 2000;
const SHOWN_PREFIXES = 100;

/** @type {Page} */
let page;

/** @param {Record<string, string>} fields */
function newSearch(fields) {
  return {
    fields,
    /** @type {Key[]} */
    keys: [],
    /** @type {Map<string, Prefix>} */
    prefixes: new Map(),
    cursors: { keys: "0", prefixes: "0" },
  };
}

let search = newSearch({});

/**
 * The open request for each path. A new one replaces it.
 * @type {Map<string, AbortController>}
 */
const requests = new Map();

/**
 * Returns null after a failure, whose reason it shows in `place`, or if the request was replaced.
 * @param {string} path
 * @param {Record<string, string>} fields
 * @param {string} place
 */
async function ask(path, fields, place) {
  requests.get(path)?.abort();
  const request = new AbortController();
  requests.set(path, request);
  let reason = "The node does not answer. Check it, and try again.";
  try {
    const response = await fetch(`v1/${path}?${new URLSearchParams(fields)}`, { signal: request.signal });
    if (response.ok) return await response.json();
    reason = await page.reasonOf(response);
  } catch {
    // The first reason holds.
  }
  if (!request.signal.aborted) page.show(page.$(place), page.empty("This has failed", reason));
  return null;
}

/** @param {string} id */
function fieldsOf(id) {
  const data = new FormData(/** @type {HTMLFormElement} */ (page.$(id)));
  return Object.fromEntries([...data].map(([name, value]) => [name, String(value)]));
}

/** @param {string} text */
const code = (text) => page.html("code", {}, text);
/** @param {string} text */
const link = (text) => page.html("button", { value: text }, code(text || '""'));
/** @type {(count: number, noun: string) => string} */
const counted = (count, noun) => `${page.whole(count)} ${noun}${count === 1 ? "" : "s"}`;

async function findKeys() {
  const { $, show, table, empty, bytes, age } = page;
  /** @type {{ keys: Key[], cursor: string? }?} */
  const found = await ask("keys", { ...search.fields, cursor: search.cursors.keys }, "key-list");
  if (!found) return;
  found.keys.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  search.keys = search.keys.length < MAX_KEYS ? [...search.keys, ...found.keys] : found.keys;
  search.cursors.keys = found.cursor ?? "";
  $("more-keys").hidden = !found.cursor;
  const keys = table(search.keys, (key) => key.name, [
    ["Key", "wide", (key) => link(key.name)],
    ["Type", "", (key) => key.type],
    ["Size", "number", (key) => bytes(key.bytes)],
    ["Lifetime", "number", ({ ttl_ms }) => ttl_ms && (ttl_ms < 0 ? "None" : age(Math.ceil(ttl_ms / 1000)))],
  ]);
  show($("key-list"), keys ?? empty("No key fits", found.cursor ? "The search has seen only a part of the keys." : ""));
}

async function countPrefixes() {
  const { $, show, table, bar, bytes, whole } = page;
  /** @type {{ prefixes: Prefix[], cursor: string? }?} */
  const found = await ask("keys/prefixes", { ...search.fields, cursor: search.cursors.prefixes }, "prefixes");
  if (!found) return;
  for (const row of found.prefixes) {
    const before = search.prefixes.get(row.prefix) ?? { keys: 0, bytes: 0 };
    search.prefixes.set(row.prefix, { ...row, keys: before.keys + row.keys, bytes: before.bytes + row.bytes });
  }
  search.cursors.prefixes = found.cursor ?? "";
  $("more-prefixes").hidden = !found.cursor;
  const rows = [...search.prefixes.values()].sort((a, b) => b.bytes - a.bytes);
  const keys = rows.reduce((sum, row) => sum + row.keys, 0);
  const memory = rows.reduce((sum, row) => sum + row.bytes, 0);
  const prefixes = table(rows.slice(0, SHOWN_PREFIXES), (row) => row.prefix, [
    ["Memory by prefix", "wide", ({ prefix }) => (prefix === search.fields.prefix ? "No further colon" : link(prefix))],
    ["Keys", "number", (row) => whole(row.keys)],
    ["Size", "number", (row) => [bytes(row.bytes), bar(row.bytes / memory)]],
  ]);
  show($("prefixes"), prefixes);
  show($("keys-note"), `${counted(keys, "key")} with ${bytes(memory)}${found.cursor ? " so far. There are more." : ""}`);
}

/** @param {string} name */
async function showValue(name) {
  const { $, show, html } = page;
  $("value").hidden = false;
  /** @type {Value?} */
  const value = await ask("keys/value", { db: search.fields.db, name }, "value");
  if (!value) return;
  const part = value.rows.length > 0 ? " This is a part of it." : " They are too large for this page.";
  const length = counted(value.length, value.type === "string" ? "byte" : "element");
  const note = html("p", { class: "note" }, `A ${value.type} with ${length}.`, value.complete ? "" : part);
  const rows = value.rows.map((row) => html("tr", {}, row.map((text) => html("td", {}, code(text)))));
  show($("value"), html("h3", {}, code(name)), note, html("table", {}, html("tbody", {}, rows)));
  $("value").scrollIntoView({ block: "nearest" });
}

function clearKeys() {
  for (const [path, request] of requests) if (path.startsWith("keys")) request.abort();
  for (const id of ["key-results", "more-keys", "more-prefixes", "value"]) page.$(id).hidden = true;
  for (const id of ["keys-note", "key-list", "prefixes", "value"]) page.show(page.$(id));
}

function searchKeys() {
  clearKeys();
  search = newSearch(fieldsOf("key-search"));
  page.$("key-results").hidden = false;
  page.show(page.$("key-list"), page.empty("Searching", ""));
  findKeys();
  countPrefixes();
}

async function listClients() {
  const { $, show, table, bytes, age } = page;
  /** @type {{ total: number, clients: Client[] }?} */
  const found = await ask("clients", fieldsOf("client-search"), "client-list");
  if (!found) return;
  const clients = table(found.clients, (client) => client.id, [
    ["Id", "", (client) => client.id],
    ["Address", "", (client) => client.addr],
    ["At node", "", (client) => client.node_addr],
    ["Name", "", (client) => client.name || null],
    ["User", "", (client) => client.user],
    ["Library", "", (client) => client.library || null],
    ["Last command", "", (client) => (client.command === "NULL" ? null : code(client.command))],
    ["Age", "number", (client) => age(client.age_s)],
    ["Idle", "number", (client) => age(client.idle_s)],
    ["Memory", "number", (client) => bytes(client.bytes)],
  ]);
  show($("client-list"), clients);
  const part = found.total > found.clients.length && `. These ${found.clients.length} have most memory.`;
  show($("clients-note"), `${counted(found.total, "client")} at all nodes`, part);
}

/** @type {(act: (text: string) => unknown) => (event: Event) => void} */
const onLink = (act) => (event) => {
  const button = event.target instanceof Element && event.target.closest("button");
  if (button) act(button.value);
};

/**
 * Returns a function that removes the results, for the end of a login.
 * @param {Page} helpers
 */
export function startBrowsing(helpers) {
  page = helpers;
  const { $, show } = page;
  for (const [id, act] of Object.entries({ "key-search": searchKeys, "client-search": listClients })) {
    $(id).onsubmit = (event) => {
      event.preventDefault();
      act();
    };
  }
  $("more-keys").onclick = findKeys;
  $("more-prefixes").onclick = countPrefixes;
  $("key-list").onclick = onLink(showValue);
  $("prefixes").onclick = onLink((prefix) => {
    /** @type {HTMLInputElement} */ ($("prefix")).value = prefix;
    searchKeys();
  });
  return () => {
    clearKeys();
    for (const id of ["clients-note", "client-list"]) show($(id));
  };
}
