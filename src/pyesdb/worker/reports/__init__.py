"""What a worker reports about its work: to the server, and as metrics."""
