"""Threads, clocks, logging and tracing. These packages know nothing of stores."""
