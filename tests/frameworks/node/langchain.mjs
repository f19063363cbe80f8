// The vector store of @langchain/redis.

import { deepEqual } from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { RedisVectorStore } from "@langchain/redis";
import { createClient } from "redis4";
import { repeat, urls } from "./check.mjs";

const clients = await Promise.all(urls.slice(0, 2).map((url) => createClient({ url }).connect()));
const embed = (text) => ["black", "coffee", "green", "tea"].map((word) => Number(text.includes(word)));
const model = { embedQuery: async (text) => embed(text), embedDocuments: async (texts) => texts.map(embed) };

async function vectorStore() {
  const indexName = randomUUID();
  const [writer, reader] = clients.map((redisClient) => new RedisVectorStore(model, { redisClient, indexName }));
  await writer.addDocuments([
    { pageContent: "black coffee", metadata: { from: "Kenya" } },
    { pageContent: "green tea", metadata: { from: "Japan" } },
  ]);
  const found = async (filter) => (await reader.similaritySearch("tea", 5, filter)).map(({ metadata }) => metadata.from);
  deepEqual(await found(), ["Japan", "Kenya"]);
  // The library escapes its metadata, so that a name and its value are one word.
  deepEqual(await found(['"from":"Kenya"']), ["Kenya"]);
  deepEqual(await found("*Japan*"), ["Japan"]);
  await writer.delete({ deleteAll: true });
  deepEqual(await reader.checkIndexExists(), false);
}

process.exit(Number(await repeat(vectorStore)));
