"""The module for `pyesdb work`. The variables POSTGRES_URL and HALF configure its worker.

The worker has all projections and short time limits. With the variable PLAIN, it has only
`central`, and the limits of a real worker.
"""

import os
from pathlib import Path

from pyesdb.projections.read_models import timeouts
from pyesdb.worker.projections import model_checks
from tests.support.worker.seeded.losses.application import PROJECTIONS, Application

is_plain = "PLAIN" in os.environ
if not is_plain:
    timeouts.IDLE_S, model_checks.CHECK_S = 3.0, 1.0

application = Application(Path.cwd(), os.environ["POSTGRES_URL"], follows_plans=True)
worker = application.worker(
    ("central",) if is_plain else PROJECTIONS, is_async=os.environ["HALF"] == "tasks"
)
