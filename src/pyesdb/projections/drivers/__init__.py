"""The implementations of `ReadModel`, one for each library."""
