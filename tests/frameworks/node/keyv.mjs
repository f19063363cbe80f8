// Keyv: two stores on two nodes.

import { deepEqual, equal } from "node:assert/strict";
import { createKeyv } from "@keyv/redis";
import { repeat, urls } from "./check.mjs";

const start = (url, namespace) => createKeyv(url, { namespace, throwOnErrors: true }).on("error", console.error);
const [one, two, other] = [start(urls[0], "shop"), start(urls[1], "shop"), start(urls[1], "blog")];

async function set_get() {
  await one.set("user", { name: "Ada" }, 60_000);
  deepEqual(await two.get("user"), { name: "Ada" });
  deepEqual([await two.delete("user"), await one.has("user")], [true, false]);
}

async function many() {
  await one.setMany([
    { key: "a", value: 1 },
    { key: "b", value: [2], ttl: 60_000 },
  ]);
  deepEqual(await two.getMany(["a", "b", "missing"]), [1, [2], undefined]);
  deepEqual(await two.hasMany(["a", "b", "missing"]), [true, true, false]);
  equal(await two.deleteMany(["a", "b"]), true);
  deepEqual(await one.hasMany(["a", "b"]), [false, false]);
}

async function iterate_and_clear() {
  await one.set("user", "Ada");
  await other.set("user", "Bob");
  const found = {};
  for await (const [key, value] of two.iterator()) found[key] = value;
  deepEqual(found, { user: "Ada" });
  await two.clear();
  deepEqual([await one.get("user"), await other.get("user")], [undefined, "Bob"]);
}

process.exit((await repeat(set_get, many, iterate_and_clear)) ? 1 : 0);
