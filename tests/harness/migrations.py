"""Makes a gateway's database look like that of an earlier release."""

from zonegw.database import schema


async def forget_migrations(store):
    """Have the gateway run all migrations again at its next start."""
    with store.transaction() as txn:
        txn.delete(schema.MIGRATIONS)
    await store.durable()
