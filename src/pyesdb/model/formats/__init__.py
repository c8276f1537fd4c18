"""Conversions to and from standard formats: JSON, CloudEvents, times and trace context."""
