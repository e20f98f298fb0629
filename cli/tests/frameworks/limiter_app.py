"""Flask-Limiter. A job is three concurrent requests for a page that allows two."""
from concurrent.futures import ThreadPoolExecutor

from flask import Flask, request
from flask_limiter import Limiter
from journal import URL, produce, record


def application(strategy):
    app = Flask(strategy)
    app.testing = True  # raises errors instead of answering 500
    app.limiter = Limiter(lambda: request.path, app=app, storage_uri=URL, strategy=strategy, default_limits=["2/hour"])
    app.add_url_rule("/<number>", "page", lambda number: "")
    return app


apps, threads = [application("fixed-window"), application("moving-window")], ThreadPoolExecutor(3)


def submit(number):
    codes = threads.map(lambda _: apps[number % 2].test_client().get(f"/{number}").status_code, range(3))
    record("done" if sorted(codes) == [200, 200, 429] else "wrong", number)


produce(submit)
