"""Serves the gRPC protocol of KurrentDB's clients. Only `pyesdb serve --kurrent` imports it."""
