"""Backs up, restores, copies and rekeys stores."""
