"""Backup, restore, copies and changes of keys."""
