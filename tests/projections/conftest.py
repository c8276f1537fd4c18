from tests.support.projections.fixtures import kit, lite, nothing_of_the_machine, postgres
from tests.support.projections.turns import workers

__all__ = ["kit", "lite", "nothing_of_the_machine", "postgres", "workers"]
