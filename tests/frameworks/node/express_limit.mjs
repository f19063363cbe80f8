// express-rate-limit with rate-limit-redis: two servers, on two nodes, share their limits.

import { deepEqual, equal, ok } from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import express from "express";
import { rateLimit } from "express-rate-limit";
import { RedisStore } from "rate-limit-redis";
import { createClient } from "redis";
import { repeat, urls } from "./check.mjs";

async function start(url) {
  const client = await createClient({ url }).on("error", console.error).connect();
  const store = new RedisStore({ sendCommand: (...command) => client.sendCommand(command) });
  const limiter = rateLimit({ store, limit: 5, windowMs: 60_000, keyGenerator: (request) => request.params.user });
  const app = express().get("/:user", limiter, (_, response) => response.end());
  const server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
  const visit = (user) => fetch(`http://127.0.0.1:${server.address().port}/${user}`, { method: "HEAD" });
  return { limiter, visit };
}

const [one, two] = [await start(urls[0]), await start(urls[1])];

async function admits_exactly_the_limit() {
  const user = randomUUID();
  const responses = await Promise.all(Array.from({ length: 8 }, (_, i) => (i % 2 ? one : two).visit(user)));
  deepEqual(responses.map(({ status }) => status).sort(), [200, 200, 200, 200, 200, 429, 429, 429]);
  equal((await two.limiter.getKey(user)).totalHits, 8);
  const seconds = Number((await one.visit(user)).headers.get("retry-after"));
  ok(seconds > 40 && seconds <= 60, `the limit expires in ${seconds} s`);
}

async function reset_key() {
  const user = randomUUID();
  const remaining = async (server) => (await server.visit(user)).headers.get("x-ratelimit-remaining");
  deepEqual([await remaining(one), await remaining(two)], ["4", "3"]);
  await one.limiter.resetKey(user);
  equal(await remaining(two), "4");
}

process.exit((await repeat(admits_exactly_the_limit, reset_key)) ? 1 : 0);
