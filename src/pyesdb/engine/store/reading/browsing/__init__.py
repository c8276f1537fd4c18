"""Answers to the queries of `model.calls.browsing`. Each takes bounded time and memory."""
