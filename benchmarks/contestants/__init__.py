"""What is measured: PyESDB in each setup, the limits, and the other stores."""
