"""Operator commands for a cluster: status, drain, upgrade, log recovery and take-over."""
