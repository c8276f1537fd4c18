"""The replicated logs of the stores, implemented as JetStream streams."""
