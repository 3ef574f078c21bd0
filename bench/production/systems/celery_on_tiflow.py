"""The same Celery application and the same callers as on Redis, on a tiflow cluster."""

import os
from pathlib import Path

from bench.production.celery_app import shop
from bench.production.systems.celery import BROKER, Celery, CeleryCaller
from bench.production.systems.tiflow import Tiflow


class DeployedCaller(CeleryCaller):
    app = Path(shop.__file__).parent


class CeleryOnTiflow(Tiflow):
    version = f"{Celery.library_version}, tiflow {Tiflow.version}"
    caller = DeployedCaller

    def __init__(self) -> None:
        super().__init__()
        os.environ[BROKER] = f"tiflow://production?masters={self.address}"
