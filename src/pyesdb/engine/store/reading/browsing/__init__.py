"""Answers to the queries of `model.browsing`. Each takes bounded time and memory."""
