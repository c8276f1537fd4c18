"""Provides a server's metrics, traces and logs."""
