"""RedisVL's semantic cache and index."""

from check import URLS, equal, new_key, repeat
from model import DIMENSIONS, embed
from redisvl.extensions.cache.llm import SemanticCache
from redisvl.index import SearchIndex
from redisvl.query import (
    AggregateHybridQuery,
    CountQuery,
    FilterQuery,
    RangeQuery,
    TextQuery,
    VectorQuery,
)
from redisvl.query.filter import Geo, GeoRadius, Num, Tag, Text
from redisvl.utils.vectorize import CustomVectorizer

caches = [SemanticCache(redis_url=url, vectorizer=CustomVectorizer(embed), distance_threshold=0.2) for url in URLS[:2]]
FIELDS = [
    {"name": "kind", "type": "tag"},
    {"name": "text", "type": "text"},
    {"name": "price", "type": "numeric"},
    {"name": "at", "type": "geo"},
    {"name": "v", "type": "vector", "attrs": {"dims": DIMENSIONS, "algorithm": "hnsw", "distance_metric": "cosine"}},
]
DRINKS = [
    {"kind": "hot-drink", "text": "black coffee", "price": 2, "at": "2.35,48.85"},
    {"kind": "hot-drink", "text": "roasted green tea", "price": 3, "at": "13.40,52.52"},
    {"kind": "cold", "text": "coffee with ice", "price": 4, "at": "2.36,48.86"},
]


def semantic_cache():
    answer = new_key()
    caches[0].store("what is the capital of France", answer, ttl=60)
    equal([hit["response"] for hit in caches[1].check("what is the capital city of France")], [answer])
    equal(caches[1].check("how do fish sleep"), [])
    caches[0].clear()
    equal(caches[1].check("what is the capital of France"), [])


def index():
    name = new_key()
    schema = {"index": {"name": name, "prefix": name, "storage_type": "json"}, "fields": FIELDS}
    writer = SearchIndex.from_dict(schema, redis_url=URLS[0])
    writer.create()
    writer.load([drink | {"v": embed(drink["text"])} for drink in DRINKS])
    reader = SearchIndex.from_existing(name, redis_url=URLS[1])

    def prices(kind, *arguments, **options):
        return [int(row["price"]) for row in reader.query(kind(*arguments, return_fields=["price"], **options))]

    coffee = embed("black coffee")
    equal(prices(VectorQuery, coffee, "v", num_results=2), [2, 4])
    equal(prices(VectorQuery, coffee, "v", filter_expression=Tag("kind") == "hot-drink"), [2, 3])
    equal(prices(RangeQuery, coffee, "v", distance_threshold=0.1), [2])
    equal(prices(FilterQuery, Geo("at") == GeoRadius(2.35, 48.85, 50), sort_by="price"), [2, 4])
    equal(prices(FilterQuery, (Text("text") % "cof*") & (Num("price") > 2)), [4])
    equal(prices(TextQuery, "roasting", "text", stopwords=None), [3])
    equal(prices(AggregateHybridQuery, "coffee", "text", coffee, "v", stopwords=None), [2, 4, 3])
    equal(reader.query(CountQuery(Tag("kind") != "cold")), 2)
    writer.delete()
    equal((reader.exists(), reader.client.keys(f"{name}*")), (False, []))


repeat(semantic_cache, index)
