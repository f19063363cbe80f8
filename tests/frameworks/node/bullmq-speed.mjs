// Prints BullMQ's jobs per second for each 10 s. Usage: node bullmq-speed.mjs URL SECONDS

import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const [url, seconds] = process.argv.slice(2);
const options = { connection: { url } };
const queue = new Queue("speed", { ...options, defaultJobOptions: { removeOnComplete: true } });
const add = () => queue.add("job", {});
let done = 0;

// Each job adds the next one, so the length of the queue stays the same.
const worker = new Worker("speed", async () => void (await add()), { ...options, concurrency: 20 });
worker.on("completed", () => done++).on("error", console.error);
await Promise.all(Array.from({ length: 40 }, add));
for (let second = 10; second <= Number(seconds); second += 10) {
  await sleep(10_000);
  console.log(second, done / 10);
  done = 0;
}
await worker.close();
await queue.obliterate({ force: true });
await queue.close();
