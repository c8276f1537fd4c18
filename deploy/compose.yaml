# One server, for clients on this machine or behind a proxy that terminates TLS.
name: pyesdb

services:
  pyesdb:
    build:
      context: ..
      dockerfile: deploy/Containerfile
    restart: unless-stopped
    stop_grace_period: 90s  # continuous backup ships a last round
    # environment:
    #   PYESDB_PROCESSES: "4"  # to use four cores
    #   # Continuous backup, and the restore after a lost volume. Add the bucket's credentials.
    #   PYESDB_BACKUP_TO: s3://bucket/shop
    ports:
      - 127.0.0.1:2115:2115
    volumes:
      - data:/data  # not a bind mount, which is unsafe in Docker Desktop
      - tmp:/tmp  # on the disk, because `pyesdb backup test` restores whole stores there
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    ulimits:
      nofile: 65536
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - import urllib.request; urllib.request.urlopen("http://127.0.0.1:2115/health/ready")
      interval: 10s
      timeout: 10s
      start_period: 24h  # the server listens only after a restore

volumes:
  data:
  tmp:
