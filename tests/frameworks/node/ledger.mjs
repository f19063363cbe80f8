// The shared part of the job queues. python/count_jobs.py describes it.

import { appendFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

export const { CREMA_URL: url, CREMA_PROCESS: name } = process.env;

export const record = (event, number) => appendFileSync("ledger", `${event} ${number} ${name}\n`);

export async function produce(enqueue) {
  for (let number = 0; ; number++) {
    await enqueue(number);
    record("acknowledged", number);
    await sleep(30);
  }
}
