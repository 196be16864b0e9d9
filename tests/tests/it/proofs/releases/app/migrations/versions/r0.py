"""The initial schema. The build adds one revision per release."""

from alembic import op
from sqlalchemy import Column, Integer, Text

revision, down_revision = "r0", None


def upgrade():
    op.create_table("orders", Column("id", Text, primary_key=True), Column("shipped_by", Integer))
