"""Flask-Limiter: two applications, on two nodes, share their limits."""

from flask import Flask, request
from flask_limiter import Limiter

from check import URLS, concurrently, equal, new_key, repeat


def start(url, strategy):
    app = Flask(__name__)
    app.testing = True
    app.limiter = Limiter(
        lambda: request.args["user"], app=app, storage_uri=url, strategy=strategy, headers_enabled=True
    )

    @app.route("/page")
    @app.limiter.limit("5 per hour")
    def page():
        return "page"

    return app


fixed = [start(url, "fixed-window") for url in URLS[:2]]
sliding = [start(url, "sliding-window-counter") for url in URLS[:2]]
moving = [start(url, "moving-window") for url in URLS[:2]]
resettable = [start(url, "fixed-window") for url in URLS[:2]]


def assert_limit(apps, user):
    def get(app):
        return app.test_client().get(f"/page?user={user}")

    equal(get(apps[0]).headers["X-RateLimit-Remaining"], "4")
    equal(sorted(response.status_code for response in concurrently(get, apps * 4)), [200] * 4 + [429] * 4)
    assert int(get(apps[1]).headers["Retry-After"]) > 3500, "the limit has a wrong expiry"


def fixed_window():
    assert_limit(fixed, new_key())


def sliding_window_counter():
    assert_limit(sliding, new_key())


def moving_window():
    assert_limit(moving, new_key())


def reset():
    user = new_key()
    assert_limit(resettable, user)
    resettable[1].limiter.reset()
    assert_limit(resettable, user)


repeat(fixed_window, sliding_window_counter, moving_window, reset)
