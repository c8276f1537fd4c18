"""What a cluster costs whose stores close between their commands, beside the latest release."""
