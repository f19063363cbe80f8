"""LangGraph's checkpointer and store. One node writes, and another one reads."""

import operator
from typing import Annotated, TypedDict

from check import URLS, equal, new_key, repeat
from langgraph.checkpoint.redis import RedisSaver
from langgraph.graph import START, StateGraph
from langgraph.store.redis import RedisStore
from model import DIMENSIONS, embed
from redis import Redis


class State(TypedDict):
    said: Annotated[list, operator.add]


builder = StateGraph(State).add_node("count", lambda state: {"said": [len(state["said"])]}).add_edge(START, "count")
savers = [RedisSaver(url) for url in URLS[:2]]
index = {"dims": DIMENSIONS, "embed": lambda texts: [embed(text) for text in texts], "fields": ["text"]}
writer, reader = (RedisStore(Redis.from_url(url), index=index) for url in URLS[:2])
for part in [*savers, writer, reader]:
    part.setup()
first, second = (builder.compile(checkpointer=saver) for saver in savers)


def thread():
    name = new_key()
    config = {"configurable": {"thread_id": name}}
    first.invoke({"said": ["a"]}, config)
    equal(second.invoke({"said": ["b"]}, config), {"said": ["a", 1, "b", 3]})
    equal(len(list(first.get_state_history(config))), 6)
    savers[0].delete_thread(name)
    equal(list(second.get_state_history(config)), [])


def memories():
    space = ("users", new_key())
    writer.put(space, "drink", {"text": "likes black coffee"})
    writer.put(space, "home", {"text": "lives in Paris"})
    equal(reader.get(space, "home").value, {"text": "lives in Paris"})
    equal([item.key for item in reader.search(space, query="black coffee", limit=2)], ["drink", "home"])
    equal(reader.list_namespaces(prefix=space), [space])
    writer.delete(space, "drink")
    equal([item.key for item in reader.search(space)], ["home"])
    writer.delete(space, "home")


repeat(thread, memories)
