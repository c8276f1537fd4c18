"""Three releases of a service with FastAPI, SQLAlchemy's ORM on asyncpg, and Alembic.

The variable BANK_RELEASE selects the release:

1. Deposits are in euros.
2. It also reads deposits in cents, and withdrawals, but appends neither. Its table gains a column.
3. It appends both.
"""
