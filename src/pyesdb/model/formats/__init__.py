"""Conversions to and from standard formats: JSON, CloudEvents, times, ETags and trace context."""
