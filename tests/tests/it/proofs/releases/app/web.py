"""Stores orders and queues them for the worker. Each response names the release."""

import os
import sys
import threading

from database import query
from flask import Flask
from gunicorn.app.base import BaseApplication
from redis import Redis
from release import FAULT, RELEASE

app = Flask(__name__)
queue = Redis("queue")


@app.before_request
def inject_fault():
    if FAULT == "failing-check":
        print("the payment key is missing", file=sys.stderr)
        return "misconfigured", 500


@app.get("/")
def index():
    return str(RELEASE)


@app.post("/orders/<order>")
def create_order(order):
    query("INSERT INTO orders (id) VALUES (%s)", order)
    queue.rpush("orders", order)
    return str(RELEASE), 201


def crash():
    print("the template cache is corrupt", file=sys.stderr, flush=True)
    os._exit(3)


class Server(BaseApplication):
    def load_config(self):
        self.cfg.set("bind", "0.0.0.0:8000")
        self.cfg.set("workers", 2)

    def load(self):
        return app


def main():
    if FAULT == "crash":
        crash()
    if FAULT == "late-crash":
        timer = threading.Timer(10, crash)
        timer.daemon = True
        timer.start()
    if FAULT == "out-of-memory":
        app.config["CACHE"] = b"x" * (1 << 30)
    Server().run()
