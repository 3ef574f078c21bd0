"""The images for the one-node Kubernetes, which has no network and cannot pull any."""

from pathlib import Path
from typing import Final

from tests.system.deploy.engine import IMAGE, PYTHON_IMAGE, base_images, engine
from tests.system.deploy.live import build

PAUSE_IMAGE: Final = "pause:test"  #: holds the namespaces of each pod
PAUSE_DOCKERFILE: Final = f'FROM {PYTHON_IMAGE}\nUSER 65535\nENTRYPOINT ["sleep", "infinity"]\n'


def save_images(archive: Path) -> str:
    """Build the images, and write them to `archive`. Returns the name of the MySQL image.

    Raises:
        Impossible: There is no docker engine, or no network to build the images.
    """
    with engine() as docker:
        mysql = base_images(docker)
        build(docker)
        docker.run("docker", "build", "-t", PAUSE_IMAGE, "-", input=PAUSE_DOCKERFILE, env={"DOCKER_BUILDKIT": "0"})
        docker.run("docker", "save", "--output", str(archive), IMAGE, PAUSE_IMAGE, mysql)
    return mysql
