"""What a rebuild may change, and when a worker starts one."""
