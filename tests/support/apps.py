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


def commit_all(root: Path, subject: str) -> str:
    """Commit all files of a directory, which need not be a git repository yet. Return the hash of the commit."""
    git = ["git", "-C", str(root), "-c", "user.name=Ada", "-c", "user.email=ada@example.com"]
    for arguments in (["init"], ["add", "."], ["commit", "--no-gpg-sign", "-m", subject]):
        subprocess.run([*git, *arguments], check=True, capture_output=True)
    return subprocess.check_output([*git, "rev-parse", "HEAD"], text=True).strip()
