"""The vocabulary of an event store: events, names, versions, selectors, commands, outcomes, errors.

This package opens no file, reads no clock (except for the uuid7 default of event ids) and imports
no other package of pyesdb.
"""
