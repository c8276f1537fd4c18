from tests.support.projections.fixtures import kit, lite, nothing_of_the_machine, postgres

__all__ = ["kit", "lite", "nothing_of_the_machine", "postgres"]
