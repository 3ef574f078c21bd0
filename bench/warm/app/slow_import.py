"""Stands for a large library. Workers record each import in the file that IMPORT_LOG names."""

import os
import time

if "IMPORT_LOG" in os.environ:
    with open(os.environ["IMPORT_LOG"], "a") as log:
        print(os.getpid(), file=log)
    time.sleep(2)
