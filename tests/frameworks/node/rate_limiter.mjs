// rate-limiter-flexible: two limiters, on two nodes, share their limits. CLIENT=ioredis replaces node-redis.

import { deepEqual, equal, ok } from "node:assert/strict";
import { randomUUID } from "node:crypto";
import Redis from "ioredis";
import { RateLimiterRedis, RateLimiterRes } from "rate-limiter-flexible";
import { createClient } from "redis";
import { repeat, urls } from "./check.mjs";

async function start(url) {
  const useRedisPackage = process.env.CLIENT !== "ioredis";
  const client = useRedisPackage ? await createClient({ url }).on("error", console.error).connect() : new Redis(url);
  return new RateLimiterRedis({ storeClient: client, useRedisPackage, points: 5, duration: 60 });
}

const [one, two] = [await start(urls[0]), await start(urls[1])];

async function admits(limiter, user) {
  try {
    await limiter.consume(user);
    return true;
  } catch (reason) {
    if (reason instanceof RateLimiterRes) return false;
    throw reason;
  }
}

async function admits_exactly_the_limit() {
  const user = randomUUID();
  const results = await Promise.all(Array.from({ length: 12 }, (_, i) => admits(i % 2 ? one : two, user)));
  equal(results.filter(Boolean).length, 5);
  const { consumedPoints, msBeforeNext } = await two.get(user);
  equal(consumedPoints, 12);
  ok(msBeforeNext > 40_000 && msBeforeNext <= 60_000, `the limit expires in ${msBeforeNext} ms`);
}

async function penalty_and_reward() {
  const user = randomUUID();
  equal((await one.penalty(user, 4)).remainingPoints, 1);
  equal((await two.reward(user, 2)).remainingPoints, 3);
}

async function block_and_delete() {
  const user = randomUUID();
  await one.block(user, 60);
  deepEqual([await admits(two, user), await one.delete(user), await admits(two, user)], [false, true, true]);
}

process.exit((await repeat(admits_exactly_the_limit, penalty_and_reward, block_and_delete)) ? 1 : 0);
