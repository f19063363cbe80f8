// Socket.IO's streams adapter: each job is an event from the producer's server to the client of a worker's server.

import { once } from "node:events";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { createAdapter } from "@socket.io/redis-streams-adapter";
import { createClient } from "redis";
import { Server } from "socket.io";
import { io } from "socket.io-client";
import { name, produce, record, url } from "./ledger.mjs";

const redis = await createClient({ url }).on("error", console.error).connect();
// The adapter's own connections need a listener, too. Without one, a lost connection ends the process.
redis.duplicate = () => createClient({ url }).on("error", console.error);
const http = createServer().listen(0, "127.0.0.1");
await once(http, "listening");
const server = new Server(http, { adapter: createAdapter(redis) });

if (process.argv[2] === "work") {
  server.on("connection", (socket) => socket.join(name));
  io(`http://127.0.0.1:${http.address().port}`).on("job", (number) => record("done", number));
} else {
  while ((await server.fetchSockets().catch(() => [])).length < 2) await sleep(100);
  // `emit` returns before the event is sent. The reply to the adapter's XADD acknowledges it.
  const xAdd = redis.xAdd.bind(redis);
  const emit = (number) =>
    new Promise((resolve) => {
      redis.xAdd = (...args) => {
        const reply = xAdd(...args);
        resolve(reply);
        return reply;
      };
      server.to(["one", "two"][number % 2]).emit("job", number);
    });
  await produce(emit);
}
