// redlock with ioredis. Each client gets one address, because all nodes have the same keys.

import { equal, ok, rejects } from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import Redis from "ioredis";
import Redlock from "redlock";
import { repeat, urls } from "./check.mjs";

// redlock retries after an error, so the checks would not see it.
const errors = [];
const options = { retryCount: 1000, retryDelay: 10, retryJitter: 5 };
const start = (url) => new Redlock([new Redis(url)], options).on("clientError", (error) => errors.push(error));
const [one, two] = [start(urls[0]), start(urls[1])];
const observer = new Redis(urls[1]);

// Only the lock protects the counter. Two owners at the same time lose an increment.
async function assertExclusive(keys) {
  let count = 0;
  async function increment(client) {
    const lock = await client.lock(keys, 60_000);
    const before = count;
    await sleep(10);
    count = before + 1;
    await lock.unlock();
  }
  await Promise.all([one, two, one, two].map(increment));
  equal(count, 4);
  equal(await observer.exists(keys), 0);
}

async function mutual_exclusion() {
  await assertExclusive([randomUUID()]);
}

async function several_keys() {
  await assertExclusive([randomUUID(), randomUUID()]);
}

async function extend() {
  const key = randomUUID();
  const lock = await one.lock(key, 60_000);
  await lock.extend(120_000);
  ok((await observer.ttl(key)) > 100, "the lock was not extended");
  await lock.unlock();
}

async function only_owner_can_release() {
  const key = randomUUID();
  const lock = await one.lock(key, 60_000);
  await rejects(two.unlock({ ...lock, value: "wrong token" }), { name: "LockError" });
  equal(await observer.get(key), lock.value);
  await lock.unlock();
}

async function no_hidden_errors() {
  if (errors.length) throw errors.splice(0)[0];
}

process.exit((await repeat(mutual_exclusion, several_keys, extend, only_owner_can_release, no_hidden_errors)) ? 1 : 0);
