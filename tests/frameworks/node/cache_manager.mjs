// cache-manager: two caches on two nodes.

import { deepEqual, equal } from "node:assert/strict";
import { createKeyv } from "@keyv/redis";
import { createCache } from "cache-manager";
import { repeat, urls } from "./check.mjs";

function start(url) {
  const store = createKeyv(url, { namespace: "shop", throwOnErrors: true }).on("error", console.error);
  return createCache({ stores: [store], ttl: 60_000 });
}

const [one, two] = [start(urls[0]), start(urls[1])];

async function wrap() {
  deepEqual([await one.wrap("user", () => "Ada"), await two.wrap("user", () => "Bob")], ["Ada", "Ada"]);
  await one.del("user");
  equal(await two.get("user"), undefined);
}

async function many() {
  await one.mset([
    { key: "a", value: 1 },
    { key: "b", value: [2] },
  ]);
  deepEqual(await two.mget(["a", "b", "missing"]), [1, [2], undefined]);
  await two.mdel(["a", "b"]);
  deepEqual(await one.mget(["a", "b"]), [undefined, undefined]);
}

async function clear() {
  await one.set("page", 1);
  equal(await two.get("page"), 1);
  await two.clear();
  equal(await one.get("page"), undefined);
}

process.exit((await repeat(wrap, many, clear)) ? 1 : 0);
