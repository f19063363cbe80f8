"""LlamaIndex's vector store, with its default schema."""

from check import URLS, equal, new_key, repeat
from llama_index.core.schema import NodeRelationship, RelatedNodeInfo, TextNode
from llama_index.core.vector_stores import (
    MetadataFilter,
    MetadataFilters,
    VectorStoreQuery,
)
from llama_index.vector_stores.redis import RedisVectorStore
from model import DIMENSIONS, embed

writer, reader = (RedisVectorStore(redis_url=url) for url in URLS[:2])


def wide(text):
    return embed(text) + [0.0] * (1536 - DIMENSIONS)


def vector_store():
    document, texts = new_key(), ["black coffee", "green tea"]
    source = {NodeRelationship.SOURCE: RelatedNodeInfo(node_id=document)}
    writer.add([TextNode(text=text, embedding=wide(text), relationships=source) for text in texts])
    filters = MetadataFilters(filters=[MetadataFilter(key="doc_id", value=document)])
    query = VectorStoreQuery(query_embedding=wide("tea"), similarity_top_k=5, filters=filters)
    equal([node.text for node in reader.query(query).nodes], texts[::-1])
    writer.delete(document)
    equal(reader.query(query).nodes, [])


repeat(vector_store)
