"""What the HTTP API and the console share: database handles, request bodies and responses."""
