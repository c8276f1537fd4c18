"""Exists only for pickles of the first release. The stores are in `pyesdb.engine.store`."""
