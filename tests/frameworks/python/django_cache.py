"""Django: its Redis cache, and sessions in it."""

from django.conf import settings

from check import URLS, equal, repeat

backend = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URLS[0]}
settings.configure(CACHES={"default": backend}, SESSION_ENGINE="django.contrib.sessions.backends.cache")

from django.contrib.sessions.backends.cache import SessionStore  # noqa: E402
from django.core.cache import cache  # noqa: E402


def set_get():
    cache.set("user", {"name": "Ada"}, timeout=60)
    equal(cache.get("user"), {"name": "Ada"})
    equal([cache.touch("user", 90), cache.delete("user"), cache.get("user")], [True, True, None])


def get_or_set():
    equal([cache.get_or_set("sum", lambda: 3), cache.get_or_set("sum", 4)], [3, 3])
    equal([cache.add("sum", 5), cache.incr("sum", 2)], [False, 5])
    cache.delete("sum")


def many():
    equal(cache.set_many({"a": 1, "b": [2]}, timeout=60), [])
    equal(cache.get_many(["a", "b", "missing"]), {"a": 1, "b": [2]})
    cache.delete_many(["a", "b"])
    equal(cache.get_many(["a", "b"]), {})


def session():
    session = SessionStore()
    session["basket"] = ["book"]
    session.save()
    equal(SessionStore(session.session_key)["basket"], ["book"])
    session.flush()


def clear():
    cache.set("user", "Ada")
    cache.clear()
    equal(cache.get("user"), None)


repeat(set_get, get_or_set, many, session, clear)
