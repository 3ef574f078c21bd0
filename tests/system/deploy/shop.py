"""A Django app that uses Celery and PostgreSQL, under a steady load on a machine with systemd.

The app is in celery-shop. It names each order by the time of its request, and leaves a file with that name in
/marks/EVENT when the order is `requested`, when its `delay` has `returned` or `raised`, and when its task `began`.
"""

import json
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.cluster import eventually
from tests.support.packages import DEBIAN, debian_package
from tests.system.deploy.bundles import download_wheels, pinned
from tests.system.deploy.machines import WITHIN_S, Machine

PACKAGES = ("celery", "django", "gunicorn", "psycopg", "psycopg-binary")
#: It has only the keys that the guide "Move from Celery" asks for.
PYPROJECT = """
[tool.tiflow]
app = "shop"
celery = "tasks:app"
packages = "/opt/shop-venv"
env = {{ DJANGO_SETTINGS_MODULE = "settings", RELEASE = "{release}" }}
secrets = {{ DATABASE_PASSWORD = "db" }}
"""
#: None of these units is ordered against those of tiflow.
UNITS = {
    # As under Debian's unit, its shutdown ends all sessions. It starts as slowly as a large database.
    "postgresql": """
        Type=notify
        User=nobody
        EnvironmentFile=/shared/postgresql/variables
        ExecStartPre=sleep 10
        ExecStart=sh -c 'exec postgres -D /srv/database -F -h 127.0.0.1 -k ""'
        KillMode=mixed
        KillSignal=SIGINT
    """,
    "shop": """
        DynamicUser=yes
        ReadWritePaths=/marks
        LoadCredential=token:/etc/shop.token
        Environment=TIFLOW_TOKEN_FILE=%d/token TIFLOW_MASTER_ADDRS=127.0.0.1:10240 DJANGO_SETTINGS_MODULE=settings
        WorkingDirectory=/srv/shop
        ExecStart=/opt/shop-venv/bin/gunicorn --threads 32 'django.core.wsgi:get_wsgi_application()'
    """,
    # Customers do not wait for each other. Their orders fill three quarters of two slots.
    "customers": """
        ExecStart=sh -c 'while sleep 2; do curl -s -o /dev/null -X POST http://127.0.0.1:8000/orders & done'
    """,
}
INSTALL = """
    mkdir -m 1777 requested returned raised began
    cp -r /shared/celery-shop /srv/shop
    python3 -m venv --without-pip /opt/shop-venv
    /opt/tiflow/current/bin/python -m pip --python /opt/shop-venv install --quiet \
        /shared/shop-wheels/*.whl /opt/tiflow/current/client/*.whl
    install -d -o nobody /srv/database
    echo hunter2 >password
    runuser -u nobody -- env $(cat /shared/postgresql/variables) \
        initdb --no-sync --auth=scram-sha-256 --pwfile=password -U shop -E UTF8 /srv/database
    systemctl enable --now postgresql
    tiflow secret put default/db <password
    tiflow token create web --role caller --project default --ttl never >/etc/shop.token 2>/dev/null
"""
QUERY = """
import json, sys, psycopg
with psycopg.connect("postgresql://shop:hunter2@127.0.0.1/postgres") as database:
    cursor = database.execute(sys.stdin.read())
    print(json.dumps(cursor.fetchall() if cursor.description else []))
"""


def gather_software(shared: Path) -> None:
    """Put the app, its packages and PostgreSQL into the directory that the machines know as /shared."""
    shutil.copytree(Path(__file__).with_name("celery-shop"), shared / "celery-shop")
    download_wheels(shared / "shop-wheels", *map(pinned, PACKAGES))

    variables = debian_package("postgresql")
    unpacked = DEBIAN / "postgresql/root"
    shutil.copytree(unpacked, shared / "postgresql", symlinks=True)
    text = "".join(f"{name}={value}\n" for name, value in variables.items())
    (shared / "postgresql/variables").write_text(text.replace(str(unpacked), "/shared/postgresql"))


class Shop:
    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._disruptions = {0: "the opening"}  #: by the time at which they began, in nanoseconds

    def install(self) -> None:
        for name, settings in UNITS.items():
            text = f"[Service]\n{settings}\n[Install]\nWantedBy=multi-user.target\n"
            self._machine.write(f"/etc/systemd/system/{name}.service", text)
        self._machine.shell(INSTALL)
        self._query("CREATE TABLE effects (order_id text, event text, release text)")

    def deploy(self, release: str) -> None:
        self._machine.write("/srv/shop/pyproject.toml", PYPROJECT.format(release=release))
        print(self._machine.shell("tiflow deploy /srv/shop"))

    def open(self) -> None:
        self._machine.shell("systemctl enable --now shop customers")

    def close(self) -> None:
        """End the load, and wait until the cluster has nothing left to do."""
        self._machine.shell("systemctl stop customers; systemctl stop shop")
        unfinished = "tiflow job list --quiet --state waiting,running,retrying,paused"
        eventually(lambda: not self._machine.shell(unfinished), WITHIN_S, every_s=1)

    @contextmanager
    def during(self, disruption: str) -> Iterator[None]:
        """Enter when a task has just begun. Leave when the task of an order from after the disruption has begun."""
        self.wait_for("began", more=1)
        print(time.strftime("%X"), disruption)
        self._disruptions[time.time_ns()] = disruption
        yield
        ended_ns = time.time_ns()
        eventually(lambda: max(self.orders("began")) > ended_ns, WITHIN_S)

    def orders(self, event: str) -> set[int]:
        return {int(path.name) for path in (self._machine.marks / event).iterdir()}

    def wait_for(self, event: str, *, more: int) -> None:
        wanted = len(self.orders(event)) + more
        eventually(lambda: len(self.orders(event)) >= wanted, WITHIN_S)

    def newest_release(self) -> str:
        """Return the release that has run the newest order."""
        return self._query("SELECT release FROM effects ORDER BY order_id DESC LIMIT 1")[0][0]

    def find_problems(self) -> list[str]:
        """An order whose `delay` has returned must have each effect once, and any other order at most once."""
        rows = self._query("SELECT order_id, event FROM effects")
        effects = Counter((int(order), event) for order, event in rows)
        returned = self.orders("returned")
        print(f"{len(self.orders('requested'))} orders, of which {len(returned)} were accepted")
        print(self._machine.shell("tiflow job list --state failed,canceled"))
        problems = []
        for order in sorted(self.orders("requested")):
            began, ended = effects[order, "began"], effects[order, "ended"]
            allowed = (1,) if order in returned else (0, 1)
            if began not in allowed or ended not in allowed:
                problems.append(self.describe(order, f"its task began {began} times, and ended {ended} times"))
        return problems

    def describe(self, order: int, problem: str) -> str:
        began_ns = max(at_ns for at_ns in self._disruptions if at_ns < order)
        return f"order {order}, which came after the beginning of {self._disruptions[began_ns]}: {problem}"

    def _query(self, statement: str) -> list[list[str]]:
        rows: list[list[str]] = json.loads(self._machine.shell(f"/opt/shop-venv/bin/python -c '{QUERY}'", statement))
        return rows
