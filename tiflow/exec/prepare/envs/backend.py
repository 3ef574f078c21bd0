"""The build backend (PEP 517) of local projects; see `client.local_projects`. It is copied into each of them.

Its wheel works like an editable install: it contains the project's metadata and scripts, and adds the project's code
directory to `sys.path`. That directory differs from task to task, so it is read from an environment variable.

Standard library only.
"""

import os
import re
import tomllib
import zipfile


def build_wheel(wheel_directory: str, config_settings: object = None, metadata_directory: object = None) -> str:
    with open("pyproject.toml", "rb") as file:
        document = tomllib.load(file)
    own = document["tool"]["tiflow"]
    if "error" in own:
        raise SystemExit(f"error: {own['error']}")
    project, code = document["project"], own["code"]
    stem = f"{re.sub(r'[-_.]+', '_', project['name'])}-{project['version'].replace('-', '_')}"
    metadata = [
        "Metadata-Version: 2.1",
        f"Name: {project['name']}",
        f"Version: {project['version']}",
        f"Summary: {' '.join(project.get('description', '').split())}",
        *(f"Requires-Dist: {one}" for one in project.get("dependencies", ())),
    ]
    groups = {"console_scripts": project.get("scripts", {}), **project.get("entry-points", {})}
    entry_points = [line for name, group in groups.items() for line in (f"[{name}]", *map(" = ".join, group.items()))]
    if code and not os.path.isabs(code):
        place = f"os.path.normpath(os.path.join(os.environ['TIFLOW_WORKING_DIR'], {code!a}))"
        code = f"import os, sys; 'TIFLOW_WORKING_DIR' in os.environ and sys.path.append({place})"
    info = f"{stem}.dist-info"
    files = {
        f"{stem}.pth": [code],
        f"{info}/METADATA": metadata,
        f"{info}/entry_points.txt": entry_points,
        f"{info}/WHEEL": ["Wheel-Version: 1.0", "Root-Is-Purelib: true", "Tag: py3-none-any"],
    }
    files[f"{info}/RECORD"] = [f"{path},," for path in (*files, f"{info}/RECORD")]
    with zipfile.ZipFile(f"{wheel_directory}/{stem}-py3-none-any.whl", "w") as wheel:
        for path, lines in files.items():
            wheel.writestr(path, "".join(f"{line}\n" for line in lines))
    return f"{stem}-py3-none-any.whl"


build_editable = build_wheel
