"""The module for `pyesdb work`. The variables PLACES, RELEASE and HALF configure its worker."""

import os

import msgspec
from redis import Redis

from tests.support.worker.seeded.releases.application import Application, Places, Release

places = msgspec.json.decode(os.environ["PLACES"], type=Places)
release = msgspec.json.decode(os.environ["RELEASE"], type=Release)
application = Application(places, release, Redis.from_url(places.redis_url))
worker = application.worker(is_async=os.environ["HALF"] == "tasks")
