// Redis OM, with hashes and with JSON.

import { deepEqual } from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { createClient } from "redis4";
import { Repository, Schema } from "redis-om";
import { repeat, urls } from "./check.mjs";

const clients = await Promise.all(urls.slice(0, 2).map((url) => createClient({ url }).connect()));
const fields = {
  text: { type: "text" },
  price: { type: "number", sortable: true },
  hot: { type: "boolean" },
  sizes: { type: "string[]" },
  at: { type: "point" },
};

async function queries() {
  for (const dataStructure of ["HASH", "JSON"]) {
    const schema = new Schema(randomUUID(), fields, { dataStructure });
    const [writer, reader] = clients.map((client) => new Repository(schema, client));
    await writer.createIndex();
    const at = { longitude: 2.35, latitude: 48.85 };
    await writer.save("a", { text: "black coffee", price: 2, hot: true, sizes: ["x-small", "large"], at });
    await writer.save("b", { text: "coffee with ice", price: 4, hot: false, sizes: ["large"] });
    const where = (field) => reader.search().where(field);
    const prices = async (search) => (await search.sortDescending("price").return.all()).map(({ price }) => price);
    deepEqual(await prices(where("text").matches("coffees")), [4, 2]);
    deepEqual(await prices(where("text").matchesExactly("black coffee")), [2]);
    deepEqual(await prices(where("hot").false().and("price").between(1, 5)), [4]);
    deepEqual(await prices(where("sizes").does.not.contain("x-small")), [4]);
    deepEqual(await prices(where("at").inRadius((circle) => circle.origin(at).radius(5).km)), [2]);
    await writer.remove("a");
    deepEqual(await reader.search().return.count(), 1);
    await writer.dropIndex();
  }
}

process.exit(Number(await repeat(queries)));
