"""The handlers of the HTTP API, with the JSON that they take and return."""
