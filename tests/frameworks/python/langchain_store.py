"""The vector store, the semantic cache and the chat history of langchain-redis."""

from check import URLS, equal, new_key, repeat
from langchain_core.embeddings import Embeddings
from langchain_core.outputs import Generation
from langchain_redis import (
    RedisChatMessageHistory,
    RedisSemanticCache,
    RedisVectorStore,
)
from model import embed
from redisvl.query.filter import Tag


class Model(Embeddings):
    def embed_query(self, text):
        return embed(text)

    def embed_documents(self, texts):
        return [embed(text) for text in texts]


schema = [{"name": "owner", "type": "tag"}]
stores = [RedisVectorStore(Model(), index_name="notes", redis_url=url, metadata_schema=schema) for url in URLS[:2]]
caches = [RedisSemanticCache(Model(), redis_url=url) for url in URLS[:2]]


def vector_store():
    owner, texts = new_key(), ["black coffee", "green tea"]
    stores[0].add_texts(texts, [{"owner": owner}] * 2)
    found = stores[1].similarity_search("tea", filter=Tag("owner") == owner)
    equal([document.page_content for document in found], texts[::-1])
    found = stores[1].max_marginal_relevance_search("coffee", k=1, filter=Tag("owner") == owner)
    equal([document.page_content for document in found], texts[:1])


def semantic_cache():
    answer = [Generation(text=new_key())]
    caches[0].update("what is the capital of France", "model", answer)
    equal(caches[1].lookup("what is the capital city of France", "model"), answer)
    equal(caches[1].lookup("how do fish sleep", "model"), None)


def history():
    session = new_key()
    # It cannot read the maps that FT.INFO has in RESP3.
    writer, reader = (RedisChatMessageHistory(session, redis_url=f"{url}?protocol=2") for url in URLS[:2])
    writer.add_user_message("one coffee")
    writer.add_ai_message("two euros")
    equal([message.content for message in reader.messages], ["one coffee", "two euros"])
    equal(len(reader.search_messages("euro")), 1)
    writer.clear()
    equal(reader.messages, [])


repeat(vector_store, semantic_cache, history)
