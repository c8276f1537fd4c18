"""The replicated logs of the stores, as streams of JetStream."""
