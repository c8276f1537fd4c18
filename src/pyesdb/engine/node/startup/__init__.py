"""The steps that open a directory: the catalog's file, the upgrade, and crash recovery."""
