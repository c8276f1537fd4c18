"""Every call as data: commands, queries and administrative requests, with their answers."""
