import sqlalchemy
from alembic import context

with sqlalchemy.create_engine("postgresql://").connect() as connection:
    context.configure(connection=connection, transaction_per_migration=True)
    with context.begin_transaction():
        context.run_migrations()
