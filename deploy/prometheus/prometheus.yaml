# Scrapes three nodes. Relative paths start at the folder of this file.
# For a server without TLS, list one target, and remove `scheme` and `tls_config`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

scrape_configs:
  - job_name: pyesdb  # one job for each server or cluster, with a name that begins like this
    scheme: https
    tls_config: {ca_file: ca.pem}
    authorization: {credentials_file: pyesdb.token}
    static_configs:
      - targets: ["a.example.com:2115", "b.example.com:2115", "c.example.com:2115"]

rule_files: [pyesdb.rules.yaml]
