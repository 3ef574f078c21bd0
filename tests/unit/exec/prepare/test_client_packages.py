"""The packages that an app's own interpreter needs."""

import tomllib
from pathlib import Path

from tiflow.exec.prepare.envs.client_packages import LOWEST


def test_the_client_needs_nothing_that_the_environments_of_deployed_versions_may_lack():
    file = Path(__file__).parents[4] / "packaging/client/pyproject.toml"
    needed = tomllib.loads(file.read_text())["project"]["dependencies"]
    needed = [one for one in needed if "python_version" not in one]  # LOWEST applies to every Python

    assert needed == [f"{name}>={version}" for name, version in LOWEST.items() if name != "hyperframe"]  # of h2
