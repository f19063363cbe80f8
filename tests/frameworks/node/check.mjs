// Repeats checks for CREMA_SECONDS, and prints one line for each.

import { writeFileSync } from "node:fs";

export const urls = process.env.CREMA_URLS.split(",");

export async function repeat(...checks) {
  writeFileSync("started", "");
  const end = Date.now() + 1000 * (process.env.CREMA_SECONDS ?? 0);
  const results = checks.map(() => ({ slowest: 0, errors: [] }));
  let rounds = 0;
  while (rounds === 0 || Date.now() < end) {
    rounds++;
    for (const [i, check] of checks.entries()) {
      const start = performance.now();
      await check().catch((error) => results[i].errors.push(error));
      results[i].slowest = Math.max(results[i].slowest, performance.now() - start);
    }
  }
  for (const [i, { slowest, errors }] of results.entries()) {
    const result = errors.length ? `FAILED ${errors.length} times, first: ${errors[0]}` : "ok";
    console.log(`${checks[i].name}: ${result} (${rounds} rounds, slowest ${(slowest / 1000).toFixed(3)} s)`);
  }
  return results.some(({ errors }) => errors.length);
}
