"""Backs up, restores and copies stores."""
