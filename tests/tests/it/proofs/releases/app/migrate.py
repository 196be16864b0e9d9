"""Runs Alembic. Each run records when it was alive, so that the test can detect repeats and overlaps."""

import os
import time

from alembic import command, config
from database import is_signalled, query
from release import FAULT, RELEASE

RUN = os.urandom(8).hex()


def heartbeat():
    query("INSERT INTO runs VALUES (%s, %s, now(), now()) ON CONFLICT (id) DO UPDATE SET seen = now()", RUN, RELEASE)


def inject_fault(revision):
    if revision != RELEASE:
        return
    if FAULT == "failing-migration":
        query("SELECT * FROM misspelled_table")
    while FAULT == "blocked-migration" and not is_signalled():
        heartbeat()
        time.sleep(0.5)


def main():
    query("CREATE TABLE IF NOT EXISTS runs (id text PRIMARY KEY, release int, started timestamptz, seen timestamptz)")
    query("CREATE TABLE IF NOT EXISTS signals (release int)")
    heartbeat()
    settings = config.Config()
    settings.set_main_option("script_location", "migrations")
    command.upgrade(settings, "head")
    heartbeat()
