"""Uploads the files of an app, and derives the id of its version."""

import hashlib
import os
from collections.abc import Sequence

from msgspec import json
from msgspec.structs import replace

from tiflow.client.apps.files import explaining_errors
from tiflow.client.apps.settings import AppSettings
from tiflow.client.shipping import ship
from tiflow.client.shipping.packing import AttachmentPacker, SentFile
from tiflow.client.shipping.uploads import Upload
from tiflow.spec.deployed.apps import VERSION_ID_CHARS, AppVersion
from tiflow.spec.model import Files, Python, TaskSpec
from tiflow.spec.options import with_call_options

#: replaces the app's directory, so that the version does not depend on where the app is deployed from
_ROOT = "/app"


def ship_code(settings: AppSettings, sources: Sequence[SentFile], upload: Upload) -> AppVersion:
    """Add the files of an app to an upload. Return its version, still without functions. Raises TiflowError."""
    options = {key: value for key, value in settings.options.items() if key != "inputs"}
    options["env"] = dict(sorted({**options.get("env", {}), "TIFLOW_APP": settings.name}.items()))
    packer = AttachmentPacker(upload)
    with explaining_errors():
        packer.add_shared(sources, f"app {settings.name}")
    names = {source.name for source in sources}
    has_src = "src" in names and "src/__init__.py" not in names
    work = Python("", (".", "src") if has_src else (".",))
    task = with_call_options(TaskSpec(work), options, str(settings.root))
    task = replace(
        with_packages(task, settings, upload),
        files=Files(_ROOT, _ROOT, is_sent=True, has_src=has_src),
    )
    task = replace(task, attachments=(*task.attachments, *packer.attachments))
    content = json.encode([settings.modules, task], order="deterministic")
    return AppVersion(hashlib.sha256(content).hexdigest()[:VERSION_ID_CHARS], task, modules=settings.modules)


def with_packages(task: TaskSpec, settings: AppSettings, upload: Upload) -> TaskSpec:
    """Upload the task spec's package file, if it has one, and remove this machine's path from the task spec."""
    if task.packages is None or not task.packages.file:
        return task
    root = str(settings.root)
    shipped = ship.ship(replace(task, files=Files(root, root, is_sent=True)), upload)
    packages = replace(task.packages, file=f"{_ROOT}/{os.path.basename(task.packages.file)}")
    return replace(task, packages=packages, attachments=shipped.attachments)
