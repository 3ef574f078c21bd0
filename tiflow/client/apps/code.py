"""Uploads the files of an app, and derives the id of its version."""

import hashlib
import logging
import os
import re
from pathlib import PurePosixPath

from msgspec import json
from msgspec.structs import replace

from tiflow.base import terminal
from tiflow.client.apps.settings import AppSettings
from tiflow.client.shipping import inputs, ship, working_dir
from tiflow.client.shipping.packing import Packer, Source
from tiflow.client.shipping.uploads import Upload
from tiflow.errors import InvalidArgument
from tiflow.spec import placeholders
from tiflow.spec.data import packs
from tiflow.spec.deployed.apps import VERSION_ID_CHARS, AppVersion
from tiflow.spec.model import Files, GroupSpec, Python
from tiflow.spec.options import with_call_options

LARGE_BYTES = 5 << 20  #: a larger file causes a warning, unless it is listed in `inputs`
_NAMED_MAX = 5
#: replaces the app's directory, so that the version does not depend on where the app is deployed from
_ROOT = "/app"
_is_runtime_data = re.compile(r"\.((sqlite3?|db|duckdb)([-.](wal|shm|journal))?|log(\.\d+)?|pid|rdb|swp)\Z").search

log = logging.getLogger(__name__)


def ship_code(settings: AppSettings, upload: Upload) -> AppVersion:
    """Add the files of an app to an upload. Return its version, still without functions. Raises TiflowError."""
    options = {key: value for key, value in settings.options.items() if key != "inputs"}
    options["env"] = dict(sorted({**options.get("env", {}), "TIFLOW_APP": settings.name}.items()))
    packer = Packer(upload)
    try:
        sources = _list_files(settings)
        packer.add_shared(sources, f"app {settings.name}")
    except OSError as error:
        raise InvalidArgument(f"{error.filename}: cannot be deployed: {error.strerror or error}") from None
    names = {source.name for source in sources}
    has_src = "src" in names and "src/__init__.py" not in names
    work = Python("", (".", "src") if has_src else (".",))
    group = with_call_options(GroupSpec("code", work), options, str(settings.root))
    group = replace(
        with_packages(group, settings, upload),
        files=Files(_ROOT, _ROOT, is_sent=True, has_src=has_src),
    )
    group = replace(group, attachments=(*group.attachments, *packer.attachments))
    content = json.encode([settings.modules, group], order="deterministic")
    return AppVersion(hashlib.sha256(content).hexdigest()[:VERSION_ID_CHARS], group, modules=settings.modules)


def with_packages(group: GroupSpec, settings: AppSettings, upload: Upload) -> GroupSpec:
    """Upload the group's package file, if it has one, and remove this machine's path from the group."""
    if group.packages is None or not group.packages.file:
        return group
    root = str(settings.root)
    shipped = ship.ship(replace(group, files=Files(root, root, is_sent=True)), upload)
    packages = replace(group.packages, file=f"{_ROOT}/{os.path.basename(group.packages.file)}")
    return replace(group, packages=packages, attachments=shipped.attachments)


def _list_files(settings: AppSettings) -> list[Source]:
    """Return the files to deploy, ordered by name. Raises InvalidArgument and OSError."""
    root, patterns = str(settings.root), tuple(settings.options.get("inputs", ()))
    for pattern in patterns:
        if placeholders.has_any(pattern):
            raise InvalidArgument(
                f"inputs = {pattern}: all calls of an app get the same files; remove the placeholder"
            )
    named = {source.name: source for source in inputs.shared_inputs(Files(root, root, patterns), "")}
    found = [source for source in working_dir.list_files(root, named) if source.name not in named]
    files = {source.name: source for source in found if source.kind != packs.DIRECTORY}
    runtime_data = [name for name in files if _is_runtime_data(name)]
    if runtime_data:
        log.warning(
            "databases and logs are not deployed: %s; list them in .gitignore, or add them to inputs to deploy them",
            ", ".join(runtime_data[:_NAMED_MAX]),
        )
    for name in runtime_data:
        del files[name]
    large = sorted((one for one in files.values() if one.size_bytes > LARGE_BYTES), key=lambda one: -one.size_bytes)
    if large:
        log.warning(
            "large files are deployed: %s; list them in .tiflowignore if tasks do not need them, or else in inputs",
            ", ".join(f"{one.name} ({terminal.size(one.size_bytes)})" for one in large[:_NAMED_MAX]),
        )
    files |= named
    # Empty directories are left out, as in git. Otherwise the caches of tools would change the version.
    directories = {str(parent) for name in files for parent in PurePosixPath(name).parents[:-1]}
    files |= {name: Source(packs.DIRECTORY, name) for name in directories}
    return [files[name] for name in sorted(files)]
