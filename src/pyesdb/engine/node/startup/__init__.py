"""The steps that open a directory: the catalog's file, and the upgrade."""
