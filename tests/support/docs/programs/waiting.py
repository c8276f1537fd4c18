"""Polling, for the programs in this folder."""

import time


def wait_until(condition):
    for _ in range(800):
        if condition():
            return
        time.sleep(0.05)
    raise AssertionError("the condition was not met in 40 seconds")
