"""Verifies and repairs a store's file."""
