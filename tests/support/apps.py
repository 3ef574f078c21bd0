"""Writes the files of small apps."""

import subprocess
from pathlib import Path


def write_app(root: Path, code: str, *, app: str = "shop", module: str = "tasks", settings: str = "") -> Path:
    """Write an app with one module, which begins with `import tiflow`. Return its directory."""
    file = root / f"{module.replace('.', '/')}.py"
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"import tiflow\n{code}")
    (root / "pyproject.toml").write_text(f'[tool.tiflow]\napp = "{app}"\nmodules = ["{module}"]\n{settings}')
    return root


def write_workspace(root: Path, packages: str = "uv.lock") -> Path:
    """Write a uv workspace whose app needs two of three other members. Return the app's directory."""
    settings = f'[tool.tiflow]\napp = "member"\nmodules = ["web", "my_lib"]\npackages = "{packages}"'
    web = """
import importlib.util, my_lib, tiflow

@tiflow.workflow
def report(): return my_lib.version(), importlib.util.find_spec("till") is not None
"""
    library = "import base, tiflow\n@tiflow.task\ndef version(): return base.VERSION"
    members = [
        ("apps/web", ["My.Lib>=1"], settings, "src/web.py", web),
        ("libs/my_lib", ["base"], "", "src/my_lib.py", library),
        ("libs/base", ["shop==1"], "", "base.py", "from shop import VERSION"),
        ("libs/unused", ["till"], "", "unused.py", ""),
    ]
    for path, needs, rest, module, code in members:
        directory = root / path
        (directory / module).parent.mkdir(parents=True)
        (directory / module).write_text(code)
        project = f'[project]\nname = "{directory.name}"\nversion = "1"\ndependencies = {needs}\n{rest}'
        (directory / "pyproject.toml").write_text(project)
    sources = "sources = { my-lib.workspace = true, base.workspace = true }"
    (root / "pyproject.toml").write_text(f'[tool.uv]\nworkspace.members = ["apps/*", "libs/*"]\n{sources}')
    return root / "apps/web"


def commit_all(root: Path, subject: str) -> str:
    """Commit all files of a directory, which need not be a git repository yet. Return the hash of the commit."""
    git = ["git", "-C", str(root), "-c", "user.name=Ada", "-c", "user.email=ada@example.com"]
    for arguments in (["init"], ["add", "."], ["commit", "--no-gpg-sign", "-m", subject]):
        subprocess.run([*git, *arguments], check=True, capture_output=True)
    return subprocess.check_output([*git, "rev-parse", "HEAD"], text=True).strip()
