"""Course bookings for a chain of climbing halls, with a store per hall."""
