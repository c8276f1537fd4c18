"""A restore of many tenants from a slow S3 server."""
