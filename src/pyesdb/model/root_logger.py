"""The logger "pyesdb", which is silent unless the application configures logging."""

import logging

logger = logging.getLogger("pyesdb")
logger.addHandler(logging.NullHandler())
