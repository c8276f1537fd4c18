"""Serializes commands, queries, requests and answers for other processes."""
