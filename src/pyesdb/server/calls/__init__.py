"""Handles calls for every protocol: checks rights and limits, runs calls, and forwards them."""
