from contextlib import closing

import psycopg2
from release import RELEASE


def query(statement, *values):
    """Commits a statement and returns its first row, if any."""
    with closing(psycopg2.connect("")) as connection:
        connection.autocommit = True
        cursor = connection.cursor()
        cursor.execute(statement, values)
        return cursor.description and cursor.fetchone()


def is_signalled():
    """Whether the test has sent its signal to this release."""
    return query("SELECT 1 FROM signals WHERE release = %s", RELEASE)
