// BullMQ, with priorities and events. Every tenth job is a flow with children.

import { deepEqual, equal } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { FlowProducer, Queue, QueueEvents, Worker } from "bullmq";
import { produce, record, url } from "./ledger.mjs";

const options = { connection: { url } };

async function perform(job) {
  const { number } = job.data;
  if (job.name === "child") return number * number;
  if (job.name === "parent") deepEqual(Object.values(await job.getChildrenValues()).sort(), [1, 4]);
  if (number % 10 === 7 && job.attemptsMade === 0) throw new Error("wanted");
  await job.updateProgress(50);
  await sleep(20);
  record("done", number);
  return number;
}

if (process.argv[2] === "work") {
  const limits = { concurrency: 2, lockDuration: 10_000, stalledInterval: 5000, removeOnComplete: { count: 50 } };
  new Worker("jobs", perform, { ...options, ...limits }).on("error", console.error);
} else {
  const queue = new Queue("jobs", options);
  const flows = new FlowProducer(options);
  const events = new QueueEvents("jobs", { ...options, lastEventId: "0" });
  const flow = (name, number, children) => ({ name, queueName: "jobs", data: { number }, children });
  await produce(async (number) => {
    if (number % 10 === 5) return flows.add(flow("parent", number, [flow("child", 1), flow("child", 2)]));
    const delay = number % 10 === 3 ? 1000 : 0;
    const job = await queue.add("job", { number }, { delay, priority: number % 3, attempts: 3, backoff: 500 });
    if (number % 50 === 0) equal(await job.waitUntilFinished(events, 60_000), number);
  });
}
