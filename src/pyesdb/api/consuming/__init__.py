"""The consumer algorithm: poll, claim, deliver and settle. It runs in the handler's process."""
