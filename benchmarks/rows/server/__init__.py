"""One server, through each of its interfaces."""
