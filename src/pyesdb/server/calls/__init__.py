"""The entry to the server that every protocol uses: rights, limits, threads and forwarding."""
