"""Ships orders. An order stays queued until it is shipped, so a worker may stop at any time."""

import signal
import sys
import time

from database import is_signalled, query
from redis import Redis
from release import FAULT, RELEASE


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    queue = Redis("queue", decode_responses=True)
    while True:
        if FAULT == "worker-crash" and is_signalled():
            sys.exit("failed to parse an order")
        if orders := queue.lrange("orders", 0, 99):
            query("UPDATE orders SET shipped_by = %s WHERE id = ANY(%s)", RELEASE, orders)
            for order in orders:
                queue.lrem("orders", 0, order)
        time.sleep(1)
